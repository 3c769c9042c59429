"""Stored results, and the page that is generated from them."""
