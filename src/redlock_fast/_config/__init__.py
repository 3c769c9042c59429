"""What users may name as a master, parsed and checked."""
