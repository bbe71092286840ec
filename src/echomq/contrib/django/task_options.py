"""Translate the options of a `django.tasks` task into those of the echomq task that wraps it.

Every wrapper has the same parameters, and stores the Django task's arguments in `args` and `kwargs`. An option that
names a parameter of the Django task therefore cannot be passed on as it is. `tags` and `unique` are evaluated here for
each job instead (`for_job`). A `limit` gets a path into the payload: `key="tenant"` becomes `"kwargs.tenant"`.
"""

import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from echomq._utils.errors import unknown_option_error
from echomq._utils.introspection import get_signature
from echomq._utils.text import did_you_mean
from echomq._utils.validation import check_parameter_names
from echomq.engine.tasks.definition import TaskOptions
from echomq.engine.tasks.options.job_tags import check_tag_templates, render_tags, template_parameters
from echomq.engine.tasks.options.limit import Limit, cost_parameters, key_parameters, normalize_argument
from echomq.engine.tasks.options.unique import check_unique
from echomq.engine.tasks.retry import RetryPolicy
from echomq.errors import InvalidOptionError
from echomq.serialization.secrets import find_secret_parameters

_USE_OWN_DECORATOR: Final = "It needs echomq's own decorator, `echomq.contrib.django.task`."
_UNSUPPORTED_HINTS: Final = {
    "name": "Django names a task after its function. After a rename, list the former name in `aliases`.",
    "queue": "Use `queue_name`.",
    "bind": "Use `takes_context=True`.",
    "max_retries": "Did you mean `max_attempts`? It also counts the first attempt.",
    "rate_limit": 'Use `limit=Limit(rate="30/m")`.',
    **dict.fromkeys(("at", "delay"), "Set it when enqueueing: `task.using(run_after=...)`."),
    **dict.fromkeys(("on_type_mismatch", "supplied", "version"), _USE_OWN_DECORATOR),
}
_NAMES: Final = tuple(
    sorted({*TaskOptions.__annotations__, "backend", "queue_name", "takes_context"} - _UNSUPPORTED_HINTS.keys())
)


class MergedOptions:
    """A task's own options on top of the `OPTIONS` of a backend. Raises `ValidationError` for a wrong one.

    Attributes:
        for_task: The options of the wrapper.
    """

    def __init__(
        self, function: Callable[..., Any], own: Mapping[str, Any], defaults: Mapping[str, Any], *, takes_context: bool
    ) -> None:
        for name, value in own.items():
            if name not in _NAMES:
                hint = _UNSUPPORTED_HINTS.get(name) or did_you_mean(name, _NAMES)
                raise unknown_option_error("task", name, value, _NAMES, hint=hint)
        self._function = function
        # As an index, `takes_context` skips the first parameter if it is the context, which callers do not pass.
        self._signature = inspect.Signature(list(get_signature(function).parameters.values())[takes_context:])
        options = dict(defaults)
        if "timeout" in own:  # As with `task_defaults`, drop the defaults that cannot apply to this task.
            options.pop("hard_timeout", None)
        if inspect.iscoroutinefunction(function):
            options.pop("executor", None)
        options.update(own)
        if options.get("backoff") is not None:  # A list of delays and `max_attempts` may come from different places.
            policy = RetryPolicy.for_task(own, defaults)
            options.update(backoff=policy.backoff, max_attempts=policy.max_attempts)
        self._tags = self._check_tags(options.pop("tags", ()))
        self._unique = check_unique(options.get("unique"))
        if self._unique is not None:
            self._check_names("by", self._unique.by or ())
            options["unique"] = replace(self._unique, by=None)
        if isinstance(options.get("limit"), Limit):
            options["limit"] = self._translate_limit(options["limit"])
        self.for_task = options

    def for_job(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the enqueue options that depend on the arguments, or raise `TypeError` if those do not fit."""
        if not self._tags and self._unique is None:
            return {}
        passed = self._signature.bind_partial(*args, **kwargs).arguments
        parameters = self._signature.parameters.values()
        defaults = {param.name: param.default for param in parameters if param.default is not param.empty}
        options: dict[str, Any] = {"tags": render_tags(self._tags, defaults | passed)}
        if self._unique is not None:
            # Leave out arguments that equal their defaults, so that `f(1)` and `f(1, size=10)` count as duplicates if
            # 10 is the default.
            changed = {name: value for name, value in passed.items() if (name, value) not in defaults.items()}
            names = changed.keys() if self._unique.by is None else changed.keys() & self._unique.by
            compared = json.loads(json.dumps({name: changed[name] for name in names}))  # Makes all keys sortable.
            for param in parameters:
                if param.name in compared and param.annotation is param.empty:
                    compared[param.name] = normalize_argument(param, compared[param.name])
            options["unique_key"] = json.dumps(compared, sort_keys=True)
        return options

    def _check_names(self, option: str, names: Sequence[str]) -> None:
        check_parameter_names(option, names, self._function.__name__, list(self._signature.parameters))

    def _check_tags(self, tags: object) -> tuple[str, ...]:
        templates = check_tag_templates(tags, self._function)
        if names := template_parameters(templates):
            self._check_names("an argument in a tag", sorted(names))
            if names & find_secret_parameters(self._function):
                raise InvalidOptionError("tags", tags, "made of arguments that are not secret, as tags are shown")
        return templates

    def _translate_limit(self, limit: Limit) -> Limit:
        """Return the limit with its `key` and `cost` as paths into the wrapper's `kwargs`.

        Workers read both from the payload, so each must be in the same place in every call. Only a keyword-only
        parameter without a default is always in `kwargs`.
        """
        for option, names in (("key", key_parameters(limit)), ("cost", cost_parameters(limit))):
            self._check_names(option, sorted(names))
            for name in names:
                if find_secret_parameters(self._function):
                    raise InvalidOptionError(option, name, "omitted if a parameter is secret", hint=_USE_OWN_DECORATOR)
                param = self._signature.parameters[name]
                if param.kind is not param.KEYWORD_ONLY or param.default is not param.empty:
                    hint = f"Declare it as in `def {self._function.__name__}(*, {name})`."
                    raise InvalidOptionError(option, name, "a keyword-only parameter without a default", hint=hint)
        keys = [".".join(("kwargs", *path)) for path in limit.paths]
        return replace(limit, key=keys, cost=limit.cost and f"kwargs.{limit.cost}")
