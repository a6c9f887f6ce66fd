"""The transactions of instances, and of the images and networks that they use."""
