"""Every option of Celery and of kombu's Redis transport is unaffected, compared with stock Celery, or reported.

When a new version adds one, read where it is used. If in doubt, add it to a row of `DIFFERENCES`. A task option is
listed as the setting that supplies its default, or else as `Task.<name>`.
"""

import ast
import inspect
import re
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, Task
from celery.app import autoretry
from celery.app.defaults import DEFAULTS
from celery.app.task import extract_exec_options
from celery.beat import Scheduler
from kombu import connection
from kombu.transport import redis, virtual

from echomq.contrib.celery.settings import DIFFERENCES, find_problems

pytestmark = pytest.mark.usefixtures("without_shared_tasks")

UNAFFECTED = {
    "Only the result backend reads them, which the switch does not replace.": """
        arangodb_backend_settings azureblockblob_base_path azureblockblob_connection_timeout
        azureblockblob_container_name azureblockblob_read_timeout azureblockblob_retry_increment_base
        azureblockblob_retry_initial_backoff_sec azureblockblob_retry_max_attempts cache_backend cache_backend_options
        cassandra_auth_kwargs cassandra_auth_provider cassandra_bundle_path cassandra_entry_ttl cassandra_keyspace
        cassandra_options cassandra_port cassandra_read_consistency cassandra_servers cassandra_table
        cassandra_write_consistency cosmosdbsql_collection_name cosmosdbsql_consistency_level
        cosmosdbsql_database_name cosmosdbsql_max_retry_attempts cosmosdbsql_max_retry_wait_time
        couchbase_backend_settings database_create_tables_at_setup database_engine_callback database_engine_options
        database_short_lived_sessions database_table_names database_table_schemas database_url
        elasticsearch_max_retries elasticsearch_retry_on_timeout elasticsearch_save_meta_as_text elasticsearch_timeout
        gcs_base_path gcs_bucket gcs_project gcs_ttl mongodb_backend_settings redis_backend_use_ssl redis_db
        redis_host redis_max_connections redis_password redis_port redis_retry_on_timeout redis_socket_connect_timeout
        redis_socket_keepalive redis_socket_timeout redis_username result_accept_content result_backend_always_retry
        result_backend_base_sleep_between_retries_ms result_backend_max_retries
        result_backend_max_sleep_between_retries_ms result_backend_transport_options result_cache_max
        result_chord_expires result_chord_join_timeout result_chord_retry_interval result_compression result_exchange
        result_exchange_type result_expires result_extended result_failure_expires result_persistent result_serializer
        s3_access_key_id s3_base_path s3_bucket s3_endpoint_url s3_region s3_secret_access_key
    """,
    "They have no effect on Redis either.": """
        broker_heartbeat broker_heartbeat_checkrate broker_login_method broker_native_delayed_delivery_queue_type
        task_create_missing_queue_type task_default_queue_type task_default_delivery_mode task_queue_max_priority
        worker_detect_quorum_queues
    """,
    "Events and remote control remain on kombu's Redis transport.": """
        control_exchange control_queue_durable control_queue_exclusive control_queue_expires control_queue_ttl
        event_exchange event_queue_durable event_queue_exclusive event_queue_expires event_queue_prefix
        event_queue_ttl event_serializer task_send_sent_event worker_enable_remote_control Task.send_events
    """,
    "An eager task never reaches a broker.": """
        task_always_eager task_eager_propagates task_store_eager_result
    """,
    "Celery applies them while it defines a task or builds a message, before the transport is involved.": """
        imports include task_annotations task_allow_error_cb_on_chord_header task_inherit_parent_priority
        task_repr_maxlevels task_create_missing_queue_exchange_type Task.typing Task.trail Task.abstract Task.app
        Task.from_config Task.request_stack Task.MaxRetriesExceededError Task.OperationalError Task.dont_autoretry_for
        Task.retry_kwargs Task.retry_backoff Task.retry_backoff_max Task.retry_jitter Task.base Task.bind Task.shared
        Task.filter Task.lazy Task.pydantic Task.pydantic_strict Task.pydantic_context Task.pydantic_dump_kwargs
        Task.shadow Task.immediate Task.mandatory
    """,
    "Only Celery's own pool, tracer, timer and logging read them.": """
        worker_log_color worker_log_datefmt worker_log_format worker_redirect_stdouts worker_redirect_stdouts_level
        worker_task_log_datefmt worker_task_log_format worker_hijack_root_logger worker_lost_wait
        worker_max_memory_per_child worker_proc_alive_timeout worker_timer_precision task_remote_tracebacks
        Task.resultrepr_maxsize
    """,
}
COMPARED = {
    "test_options.test_priority_of_a_task_comes_before_the_order_of_queues": """
        queue_order_strategy broker_transport_options task_create_missing_queues
    """,
    "test_options.test_urgent_task_overtakes_the_backlogs_of_a_busy_worker": """
        worker_disable_prefetch
    """,
    "test_options.test_priorities_of_one_step_are_equal": """
        priority_steps
    """,
    "test_options.test_outcomes_reach_the_caller_and_only_unexpected_ones_are_dead_jobs": """
        task_time_limit task_soft_time_limit task_ignore_result task_store_errors_even_if_ignored Task.throws
        Task.expires Task.Request Task.autoretry_for Task.max_retries Task.default_retry_delay
    """,
    "test_options.test_routes_formats_and_times": """
        task_default_queue task_default_exchange task_default_exchange_type task_default_routing_key
        task_default_priority task_serializer task_compression accept_content worker_direct timezone enable_utc
        task_routes task_queues task_track_started Task.name Task.queue Task.exchange Task.routing_key
    """,
    "test_parity.test_task_processes_are_forks_of_a_process_without_threads": """
        worker_max_tasks_per_child
    """,
    "test_parity.test_pool_runs_tasks_side_by_side_and_sends_the_next_of_a_chain": """
        worker_pool worker_concurrency
    """,
    "test_parity.test_producer_without_the_setting_and_results_by_rpc": """
        result_backend broker_transport broker_url
    """,
    "test_parity.test_flower_shows_counts_and_revokes_tasks": """
        worker_send_task_events
    """,
}
REPORTED = [name for row in DIFFERENCES for name in row.options]
SETTING_OF = dict(Task.from_config) | {
    "time_limit": "task_time_limit",
    "soft_time_limit": "task_soft_time_limit",
    "compression": "task_compression",
    "delivery_mode": "task_default_delivery_mode",
    "Strategy": "Strategy",
}


def task_options() -> set[str]:
    names = {
        name for name, value in vars(Task).items() if not (inspect.isroutine(value) or isinstance(value, property))
    }
    names |= {*SETTING_OF, *extract_exec_options(Task)}
    names |= set(re.findall(r"options\.get\(\s*'(\w+)'", inspect.getsource(autoretry)))
    parameters = inspect.signature(Celery._task_from_fun).parameters.values()
    names |= {parameter.name for parameter in parameters if parameter.default is not parameter.empty}
    return {SETTING_OF.get(name, f"Task.{name}") for name in names if not name.startswith("_")}


def transport_options() -> set[str]:
    source = "".join(map(inspect.getsource, (redis, virtual.base, connection)))
    read_directly = re.findall(r"transport_opt(?:ion)?s(?:\.get\(|\[)\s*'(\w+)'", source)
    return {*redis.SentinelChannel.from_transport_options, *read_directly}


def test_every_option_is_in_exactly_one_group() -> None:
    listed = [*" ".join([*UNAFFECTED.values(), *COMPARED.values()]).split(), *REPORTED]
    options = {*DEFAULTS, *task_options(), *transport_options()}
    assert options >= {"Task.throws", "Task.retry_jitter", "Task.bind", "polling_interval", "interval_max"}
    assert options - set(listed) == set()
    assert [name for name in listed if listed.count(name) > 1] == []


@pytest.mark.parametrize("path", COMPARED)
def test_comparison_exists_and_runs_on_stock_celery(path: str) -> None:
    module, name = path.split(".")
    tree = ast.parse(Path(__file__).with_name(f"{module}.py").read_text())
    functions = {node.name: node for node in tree.body if isinstance(node, ast.FunctionDef)}
    assert "project" in [argument.arg for argument in functions[name].args.args]
    assert "'stock'" in ast.unparse(functions["project"].decorator_list[0])


def advice_for(settings: dict[str, Any], **task: Any) -> list[str]:
    celery = Celery(set_as_current=False)
    celery.conf.update({"broker_url": "redis://host"} | settings)
    celery.task(name="task", shared=False, **task)(task_options)
    return [problem.advice for problem in find_problems(celery, {})]


def test_each_reported_option_is_found_once_it_is_changed() -> None:
    values: dict[str, Any] = {
        "task_protocol": 1,
        "beat_schedule": {"a": {"task": "a", "schedule": 1}},
        "beat_scheduler": type("Custom", (Scheduler,), {}),
        "sentinel_kwargs": {"password": "secret"},
        "broker_failover_strategy": "shuffle",
    }
    values |= dict.fromkeys(("task_acks_on_failure", "task_acks_on_timeout", "task_acks_on_failure_or_timeout"), False)
    attributes = {setting: attribute for attribute, setting in SETTING_OF.items()}
    of_transport, by_default = transport_options(), advice_for({})
    for row in DIFFERENCES:
        for name in row.options:
            value = values.get(name, "redis://other")
            assert row.advice not in by_default
            if name in DEFAULTS:
                assert row.advice in advice_for({name: value}), name
            if name in of_transport:
                assert row.advice in advice_for({"broker_transport_options": {name: value}}), name
            if name in attributes:
                assert row.advice in advice_for({}, **{attributes[name]: value}), name
