# This file makes the module compiled, so no thread or signal handler interrupts `Ownership.enter`.
