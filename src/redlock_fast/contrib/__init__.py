"""Monitoring integrations. Each module needs the extra of the same name.

prometheus       `pip install "redlock-fast[prometheus]"`
opentelemetry    `pip install "redlock-fast[opentelemetry]"`
"""
