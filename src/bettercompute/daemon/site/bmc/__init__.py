"""The site agent's clients of BMCs, and the rules that hold for both protocols."""
