"""Use every drop-in under real tracers: traced_program.py SCENARIO URL ARGUMENT...

Some tracers cannot be uninstalled, so each scenario needs its own process. No span is exported.
"""

import functools
import logging
import os
import sys
from contextlib import ExitStack
from logging.handlers import BufferingHandler

import redis
import redis.asyncio
import wrapt
from support.dropins import SEVERAL, SINGLE, RedisPy, RedisPyAsyncio, scene_of

from redlock_fast import compat

CLASSES = redis.Redis, redis.asyncio.Redis, redis.RedisCluster, redis.asyncio.RedisCluster

seen = []  # the commands that a tracer has recorded, as text
warnings = BufferingHandler(100)
warnings.setLevel(logging.WARNING)
logging.getLogger("redlock_fast").addHandler(warnings)


def sentry():
    import sentry_sdk
    from sentry_sdk.integrations.redis import RedisIntegration

    sentry_sdk.init(
        dsn="",  # without a DSN, Sentry sends nothing
        integrations=[RedisIntegration()],
        auto_enabling_integrations=False,  # True would import every installed framework
        before_breadcrumb=lambda crumb, _: seen.append(crumb["message"]),
    )


def opentelemetry(client=None):
    from opentelemetry.instrumentation.redis import RedisInstrumentor
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    class Recorder(SpanProcessor):
        def on_end(self, span):
            seen.append(span.name)

    provider = TracerProvider()
    provider.add_span_processor(Recorder())
    if client is None:
        RedisInstrumentor().instrument(tracer_provider=provider)
    else:
        RedisInstrumentor.instrument_client(client, tracer_provider=provider)


def ddtrace():
    # ddtrace must contact only the dummy agent that the test has started.
    assert os.environ["DD_TRACE_AGENT_URL"].startswith("http://127.0.0.1:")
    import ddtrace
    from ddtrace.trace import TraceFilter, tracer

    class Recorder(TraceFilter):
        def process_trace(self, trace):
            # Record the spans. Returning None then drops the trace, so it is not exported.
            seen.extend(span.resource for span in trace)

    tracer.configure(trace_processors=[Recorder()])
    ddtrace.patch(redis=True)


def disguised():
    """Patch redis-py as an application might, keeping the wrapped method's name and module."""

    def wrap(inner):
        return functools.wraps(inner)(lambda *args, **options: inner(*args, **options))

    for kind in CLASSES:
        kind.execute_command = wrap(kind.execute_command)


def wrapped():
    """Patch redis-py as an application might, using wrapt like OpenTelemetry and ddtrace."""
    for kind in CLASSES:
        wrapt.wrap_function_wrapper(kind, "execute_command", lambda call, _, a, k: call(*a, **k))


def check(scene, client, fast):
    """Check mutual exclusion, and that the tracer sees the SETs only if `fast` is false.

    `fast` says whether the drop-in should bypass the traced `client` and use its own connections.
    """
    first, second = scene.subject(client), scene.subject(client)
    seen.clear()
    assert compat.path_of(first.lock).fast == fast, (scene.kind, compat.path_of(first.lock))
    assert first.acquire()
    assert not second.acquire()
    first.release()
    assert second.acquire()
    second.release()
    assert any(command.startswith("SET") for command in seen) != fast, (scene.kind, seen)


def check_switch(pairs, helps):
    for compat.bypass_tracers in (False, True, False):
        for scene, client in pairs:
            check(scene, client, helps and compat.bypass_tracers)
    texts = [record.getMessage() for record in warnings.buffer]
    assert ["compat.bypass_tracers = True" in text for text in texts] == [True] * helps, texts


def clients(stack, kinds, make):
    scenes = [stack.enter_context(scene_of(kind)) for kind in kinds]
    for scene in scenes:
        scene.clients.append(scene.call(lambda scene=scene: [make(scene.kind.library)])[0])
    return [(scene, scene.clients[0]) for scene in scenes]


def patch(names):
    for name in names:
        globals()[name]()


def before(stack, url, *names):
    patch(names)
    pairs = clients(stack, SINGLE + SEVERAL, lambda library: library.Redis.from_url(url))
    check_switch(pairs, helps={"disguised", "wrapped"}.isdisjoint(names))


def after(stack, url, *names):
    pairs = clients(stack, SINGLE + SEVERAL, lambda library: library.Redis.from_url(url))
    for scene, client in pairs:
        check(scene, client, True)
    held = pairs[0][0].subject(pairs[0][1])
    assert held.acquire()
    patch(names)
    held.release()
    check_switch(pairs, helps=True)


def cluster(stack, url, *names):
    patch(names)
    kinds = RedisPy, RedisPyAsyncio
    check_switch(clients(stack, kinds, lambda library: library.RedisCluster.from_url(url)), True)


def one_client(stack, url):
    pairs = clients(stack, SINGLE + SEVERAL, lambda library: library.Redis.from_url(url))
    for _, client in pairs:
        opentelemetry(client)
    check_switch(pairs, helps=True)


def another_reason(stack, url, *names):
    patch(names)
    pairs = clients(
        stack, SINGLE + SEVERAL, lambda library: library.Redis.from_url(url, encoding="latin-1")
    )
    check_switch(pairs, helps=False)


def with_spans(stack, url):
    from opentelemetry.instrumentation.redis import RedisInstrumentor
    from opentelemetry.sdk.metrics import MeterProvider
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from redlock_fast.contrib.opentelemetry import instrument

    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    RedisInstrumentor().instrument(tracer_provider=provider)
    instrument({"drop-ins": compat}, tracer_provider=provider, meter_provider=MeterProvider())
    pairs = clients(stack, SINGLE + SEVERAL, lambda library: library.Redis.from_url(url))
    for compat.bypass_tracers in (False, True):
        for scene, client in pairs:
            subject = scene.subject(client)
            exporter.clear()
            with provider.get_tracer("test").start_as_current_span("request") as request:
                assert subject.acquire()
                scene.call(client.get, "value")
                subject.release()
            *spans, _ = exporter.get_finished_spans()
            names = [span.name for span in spans]
            if compat.bypass_tracers:
                assert sorted(names) == ["GET", "acquire", "hold"], (scene.kind, names)
                assert {span.parent.span_id for span in spans} == {request.context.span_id}
            else:
                assert {"SET", "acquire", "hold"}.intersection(names) == {"SET"}, (
                    scene.kind,
                    names,
                )
    assert compat.stats()["acquired"] == len(pairs)


if __name__ == "__main__":
    with ExitStack() as stack:
        globals()[sys.argv[1]](stack, *sys.argv[2:])
