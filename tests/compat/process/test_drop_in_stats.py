"""`compat.stats()`, and the drop-ins in Prometheus and OpenTelemetry."""

import gc
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry
from support.dropins import SEVERAL, SINGLE, Prefixing, RedisPy, scene_of
from support.helpers import eventually, in_child

from redlock_fast import compat
from redlock_fast.compat.redis_lock import Lock
from redlock_fast.contrib.opentelemetry import instrument
from redlock_fast.contrib.prometheus import Collector

COUNTS = "acquired", "contended", "released", "extended", "lost"


@pytest.fixture
def growth():
    """A function that returns the counts which have changed since the test began."""
    gc.collect()  # the locks that earlier tests have dropped
    before = compat.stats()

    def read():
        now = compat.stats()
        return {name: now[name] - before[name] for name in COUNTS if now[name] != before[name]}

    return read


@pytest.fixture
def observed():
    """Run a function in a child, because `instrument` cannot be undone.

    The function gets `start`, which calls `instrument`, and `spans`, which lists those so far.
    """
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    def start(readers=()):
        meters = MeterProvider(readers, shutdown_on_exit=False)
        instrument({"drop-ins": compat}, tracer_provider=provider, meter_provider=meters)

    def spans():
        finished = exporter.get_finished_spans()
        return [f"{span.name} {span.attributes['redlock.outcome']}" for span in finished]

    return lambda work: in_child(lambda: work(start, spans))


def use(kind, master, *mixins):
    """Let one lock be granted and one refused, through a client that is closed afterwards."""
    with scene_of(kind) as scene:
        client = scene.client(master, *mixins)
        first, second = scene.subject(client), scene.subject(client)
        assert first.acquire()
        assert not second.acquire()
        first.release()


@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
def test_the_counts_of_each_drop_in_outlast_its_clients(masters, growth, kind):
    for _ in range(2):
        use(kind, masters[0])
    gc.collect()
    assert growth() == {"acquired": 2, "contended": 2, "released": 2}


def test_the_totals_have_the_keys_of_a_client_but_no_servers(client):
    stats = compat.stats()
    assert list(stats) == list(client.stats())
    assert json.loads(json.dumps(stats, allow_nan=False))["masters"] == []


def test_the_main_api_and_the_direct_path_are_not_counted(masters, client, growth):
    with client.lock("main"):
        use(RedisPy, masters[0], Prefixing)
    assert growth() == {}


def test_a_chosen_token_counts_as_an_extension(masters, growth):
    with scene_of(RedisPy) as scene:
        lock = scene.subject(scene.client(masters[0]))
        assert lock.acquire_as()
        lock.release()
    assert growth() == {"extended": 1, "released": 1}


def test_waiting_counts_the_callers_of_all_pools_also_of_a_closed_one(masters):
    def wait(server):
        with Lock(server, "res", 60):
            pass

    with scene_of(RedisPy) as scene, ThreadPoolExecutor(2) as threads:
        own, *others = [scene.client(masters[0]) for _ in range(3)]
        with Lock(own, "res", 60):
            calls = [threads.submit(wait, server) for server in others]
            eventually(lambda: compat.stats()["waiting"] == 2)
            others[0].close()
            assert compat.stats()["waiting"] == 2
        assert [call.result() for call in calls] == [None, None]
    assert compat.stats()["waiting"] == 0


def test_a_forked_child_counts_from_zero_with_inherited_and_new_clients(masters, growth):
    def child():
        assert compat.stats()["acquired"] == 0
        with Lock(server, "inherited", 60):
            use(RedisPy, masters[0])
        assert compat.stats()["acquired"] == 2

    with redis.Redis.from_url(masters[0].url) as server, Lock(server, "parent", 60):
        in_child(child)
    assert growth() == {"acquired": 1, "released": 1}


def test_prometheus_exports_the_drop_ins_beside_a_client(masters, client):
    registry = CollectorRegistry(auto_describe=True)
    registry.register(Collector({"main": client, "drop-ins": compat}))

    def read(name):
        return registry.get_sample_value(f"redlock_{name}", {"client": "drop-ins"})

    names = "acquired_total", "contended_total", "held_seconds_count"
    before = [read(name) for name in names]
    use(RedisPy, masters[0])
    assert [read(name) - 1 for name in names] == before
    assert registry.get_sample_value("redlock_acquired_total", {"client": "main"}) == 0


def test_an_exporter_that_is_given_a_drop_in_says_what_to_pass(masters):
    lock = Lock(redis.Redis.from_url(masters[0].url), "res")
    with pytest.raises(TypeError, match=r"pass the module redlock_fast\.compat$"):
        instrument({"shop": lock})


@pytest.mark.parametrize("kind", SINGLE + SEVERAL)
def test_opentelemetry_gets_the_spans_and_metrics_of_each_drop_in(masters, observed, kind):
    def work(start, spans):
        start([reader := InMemoryMetricReader()])
        use(kind, masters[0])
        assert spans() == ["acquire granted", "acquire taken", "hold released"]
        scopes = reader.get_metrics_data().resource_metrics[0].scope_metrics
        metrics = {metric.name: metric for scope in scopes for metric in scope.metrics}
        (point,) = metrics["redlock.acquired"].data.data_points
        assert (point.value, dict(point.attributes)) == (1, {"client": "drop-ins"})

    observed(work)


def test_instrument_reaches_earlier_clients_and_a_child_repeats_no_span(masters, observed):
    def work(start, spans):
        def child():
            with Lock(server, "child", 60):
                use(RedisPy, masters[0])
            assert spans().count("acquire granted") == 2

        server = redis.Redis.from_url(masters[0].url)
        with Lock(server, "before", 60):
            start()
        with Lock(server, "after", 60):
            in_child(child)  # the span of this acquisition is still in the parent's buffer
        assert spans() == ["acquire granted", "hold released"]

    observed(work)


def test_the_spans_of_a_closed_pool_are_reported_with_the_next_lock(masters, observed):
    def work(start, spans):
        start()
        with redis.Redis.from_url(masters[0].url) as server:
            assert Lock(server, "dropped", 60).acquire()
        del server
        gc.collect()
        use(RedisPy, masters[0])
        assert spans()[:2] == ["acquire granted", "hold expired"]

    observed(work)
