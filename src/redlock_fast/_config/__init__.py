"""Parse and validate the URLs, dicts and client objects that specify masters."""
