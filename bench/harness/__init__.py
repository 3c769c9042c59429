"""What the scenarios share: clients, loads, the C baseline and the types of results."""
