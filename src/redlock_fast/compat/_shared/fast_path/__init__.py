"""Lets a drop-in bypass the user's Redis client, and lock through a shared fast client."""
