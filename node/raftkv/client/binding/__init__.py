"""How stored keys and files become the fields of a settings model."""
