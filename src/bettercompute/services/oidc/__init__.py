"""Single sign-on: people sign in with their accounts at an OpenID Connect issuer."""
