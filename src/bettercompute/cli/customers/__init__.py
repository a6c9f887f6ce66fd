"""The commands about customers and money."""
