"""A client's masters: which server gets each command, and the lookups that keep that current."""
