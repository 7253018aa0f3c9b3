"""Live settings: a prefix bound to a dataclass or a pydantic model."""

__lazy_modules__ = ["raftkv.client.binding.fallback", "raftkv.client.binding.model"]

import logging
from collections.abc import Callable
from typing import Final, override

from raftkv.client.arguments import checked_bytes
from raftkv.client.binding.fallback import parse_with_default
from raftkv.client.binding.model import check_model, parse_settings
from raftkv.client.cache import Cache, CacheCalls, check_callback
from raftkv.client.errors import ClientError, InvalidSettingsError
from raftkv.client.model import Data

_log: Final = logging.getLogger("raftkv.client")


class LiveSettings[Model](Cache):
    """A cache that parses its keys: ``async with client.settings("app/", Config) as settings``.

    `value` is replaced as a whole after each revision, so it never shows half of a transaction.
    If the stored keys are invalid, it keeps the last valid value and logs a warning. Until there
    is one, the valid keys apply, and ``default`` supplies the invalid and missing required fields.
    """

    def __init__(
        self,
        calls: CacheCalls,
        prefix: bytes,
        model: type[Model],
        *,
        default: Model | None,
        on_change: Callable[[Model, Model], object] | None,
    ) -> None:
        super().__init__(calls, prefix, calls._check_loop, on_change=on_change)  # noqa: SLF001
        self._model = model
        self._reported = self._value = default
        self._default = default  # None after the first valid load
        self._validation_error: InvalidSettingsError | None = None
        self._warning = ""
        self._unknown_keys: frozenset[str] = frozenset()

    @property
    def value(self) -> Model:
        """The current settings. Read this once to get several fields of the same revision."""
        self._check_open()
        assert self._value is not None
        return self._value

    @property
    def validation_error(self) -> InvalidSettingsError | None:
        """Why stored keys are being ignored, or None if all are valid."""
        return self._validation_error

    @override
    def _can_open_despite(self, error: ClientError) -> bool:
        return super()._can_open_despite(error) or (self._value is not None and error.is_transient)

    @override
    def _on_change(self) -> None:
        stored = {
            item.key.removeprefix(self._prefix).decode(errors="replace"): item.value
            for item in self._sorted_items()
        }
        try:
            new, unknown_keys = parse_settings(self._model, stored)
        except ValueError as problem:
            self._on_invalid(stored, f"invalid settings in {self._name}: {problem}")
        else:
            self._default, self._validation_error, self._warning = None, None, ""
            self._set_value(new, unknown_keys)

    def _on_invalid(self, stored: dict[str, bytes], problem: str) -> None:
        if self._value is None:
            raise InvalidSettingsError(problem) from None
        if self._default is not None:
            try:
                new, unknown_keys, supplied = parse_with_default(self._model, stored, self._default)
            except ValueError as rejection:
                if not problem.endswith(str(rejection)):
                    problem += f"; with the default for the invalid fields: {rejection}"
                # Starting from the whole default would ignore the valid keys.
                if not (self._is_open or self._is_resumed):
                    raise InvalidSettingsError(problem) from None
            else:
                self._report(problem, f"using the default for {', '.join(supplied)}")
                self._set_value(new, unknown_keys)
                return
        self._report(problem, "keeping the previous settings")

    def _report(self, problem: str, consequence: str) -> None:
        warning = f"{problem}; {consequence}"
        if warning != self._warning:
            _log.warning("%s", warning)
        self._validation_error, self._warning = InvalidSettingsError(problem), warning

    def _set_value(self, new: Model, unknown_keys: frozenset[str]) -> None:
        for key in sorted(unknown_keys - self._unknown_keys):
            _log.warning("%s has no field for %r in %s", self._model.__name__, key, self._name)
        self._value, self._unknown_keys = new, unknown_keys
        super()._on_change()

    @override
    def _snapshot(self) -> object:
        return self._value

    @override
    def _differ(self, old: object, new: object) -> bool:
        return old is not new and old != new


class SettingsCalls(CacheCalls):
    """Live settings."""

    def settings[Model](
        self,
        prefix: Data,
        model: type[Model],
        *,
        default: Model | None = None,
        on_change: Callable[[Model, Model], object] | None = None,
    ) -> LiveSettings[Model]:
        """Bind the keys under ``prefix`` to the fields of a dataclass or pydantic model.

        Args:
            prefix: such as "app/", whose key "app/db/port" sets the field ``db.port``.
            model: the class to parse into. Fields without a key get their defaults.
            default: the value to start with if the cluster is unreachable. Until the first valid
                load, it also supplies the invalid fields and the missing required ones. Without
                one, entering the block raises in those cases. With one, it still raises
                `InvalidSettingsError` if the model rejects the combination of the fields.
            on_change: called with the old and the new value after each change, one call at a
                time. It may be a coroutine function.
        """
        prefix = checked_bytes("prefix", prefix)
        if prefix[-1:].isalnum():
            prefix += b"/"
        check_model(model)
        if default is not None and not isinstance(default, model):
            raise TypeError(f"default must be an instance of {model.__name__}")
        if on_change is not None:
            check_callback(on_change)
        return LiveSettings(self, prefix, model, default=default, on_change=on_change)
