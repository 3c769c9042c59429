"""Strategies for Hypothesis."""

from hypothesis import strategies as st


def text(**sizes):
    """Like `st.text`, which would first spend seconds on trying each character's UTF-8 encoding."""
    return st.text(st.characters(exclude_categories=["Cs"]), **sizes)
