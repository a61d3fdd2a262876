"""Keeps the module, function and class names of earlier releases importable, with a warning.

The tables in `fog_common.compat.aliases` say what replaces each old name. An import hook resolves old modules, and a
module-level `__getattr__` resolves old names in modules that still exist. The tables are not loaded until an import or
an attribute is not found in the usual way.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

PACKAGES: Final = (
    "fog_common.",
    "fog_learning.",
    "fog_agent.",
    "fog_coordinator.",
    "fog_sim.",
    "fog_lab.",
    "foglearn.",
    "fogctl.",
)
_WARNED: Final[dict[Any, Any]] = {}
"""The registry in which `warnings` records the texts that `warn_operator` has already shown."""


def warn(old: str, new: str, stacklevel: int = 2) -> None:
    """Warn that `old` is deprecated in favour of `new`.

    `stacklevel` works as in `warnings.warn`. By default the warning names the caller of the function that warns. It is
    a FutureWarning, because Python hides a DeprecationWarning outside `__main__`.
    """
    warnings.warn(f"{old} is deprecated; use {new} instead", FutureWarning, stacklevel=stacklevel + 1)


def warn_operator(text: str) -> None:
    """Warn the person who runs a program about a deprecated command or configuration key.

    The warning names no line of Python, and each text appears once.
    """
    warnings.warn_explicit(text, FutureWarning, "<foglearn>", 0, __name__, _WARNED)


def install() -> None:
    """Let imports find the old modules. The finder comes last, so a module that exists never reaches it."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.append(_Finder())


def alias_deprecated_names(module: str) -> None:
    """Let a module that still exists resolve the names that were moved out of it or renamed.

    Type checkers do not see these names, so they report each use.
    """

    def find(name: str) -> Any:
        folders = vars(sys.modules[module]).get("__path__")
        # `from package import module` asks for the attribute first, and imports the submodule only if that fails.
        if folders and PathFinder.find_spec(f"{module}.{name}", folders):
            raise _attribute_error(module, name)
        return _resolve_old_name(module, name)

    vars(sys.modules[module])["__getattr__"] = find


def keep_old_members(cls: Any, names: Mapping[str, str], keywords: Mapping[str, str]) -> None:
    """Keep the old names of a class's methods and properties working, both in calls and in the overrides of subclasses.

    Args:
        cls: The class, which already has its members under their new names.
        names: Maps each old member name to the new one.
        keywords: Maps the old parameter names of these methods to the new ones.
    """
    for old, new in names.items():
        setattr(cls, old, _forwarding_member(cls, old, new, keywords))

    def adopt_old_overrides(subclass: Any, /, **options: Any) -> None:
        """Install a subclass's override of an old name under the new name too, which is the one that gets called."""
        super(cls, subclass).__init_subclass__(**options)
        for old, new in names.items():
            member = getattr(subclass, old)  # a mixin may define it, too
            is_override = isinstance(member, FunctionType | property) and member is not vars(cls)[old]
            is_inherited = any(issubclass(base, cls) and getattr(base, old) is member for base in subclass.__bases__)
            if is_override and not is_inherited and new not in vars(subclass):
                warn(f"{cls.__name__}.{old}", f"{cls.__name__}.{new}")
                setattr(subclass, new, member)

    cls.__init_subclass__ = classmethod(adopt_old_overrides)


def _forwarding_member(cls: type, old: str, new: str, keywords: Mapping[str, str]) -> Any:
    """Return a method or property that warns of the name `old`, and then acts as the member `new`."""

    def forward(self: Any, /, *arguments: Any, **options: Any) -> Any:
        warn(f"{cls.__name__}.{old}", f"{cls.__name__}.{new}")
        # A subclass's override of `old` is also installed as its `new`. If it calls `super().old()`, looking up `new`
        # on `self` would run that override again, forever. So take `new` from the nearest class that has not
        # overridden `old`, which is one whose `old` is still `member`, the forwarder that is returned below.
        base_without_override = next(base for base in type(self).__mro__ if getattr(base, old, None) is member)
        target = getattr(base_without_override, new)
        if isinstance(target, property):
            return target.__get__(self)
        return target(self, *arguments, **{keywords.get(name, name): value for name, value in options.items()})

    member = property(forward) if isinstance(getattr(cls, new), property) else forward
    return member


def _attribute_error(module: str, name: str) -> AttributeError:
    return AttributeError(f"module {module!r} has no attribute {name!r}")


def _resolve_old_name(module: str, name: str, successor: ModuleType | None = None) -> Any:
    """Return the object that the deprecated name `module.name` refers to.

    `successor` is the module that replaces `module`, if there is one. Raise ImportError if the name was removed for
    good, and AttributeError if it is unknown.
    """
    if name.startswith("__"):
        raise _attribute_error(module, name)
    from fog_common.compat.aliases import BECAME_PACKAGES, MODULES, NAMES, Gone, Kept

    old = f"{module}.{name}"
    if old in MODULES:
        return import_module(old)
    alias = NAMES.get(old)
    # BECAME_PACKAGES maps a former module that is now a package to the submodule that has its old content.
    if alias is None and module in BECAME_PACKAGES and hasattr(import_module(BECAME_PACKAGES[module]), name):
        alias = f"{BECAME_PACKAGES[module]}.{name}"
    if alias is None:
        if successor is None:
            raise _attribute_error(module, name)
        found = getattr(successor, name)
        is_submodule = isinstance(found, ModuleType) and found.__name__ == f"{successor.__name__}.{name}"
        # A submodule is imported under its old name, because only that stand-in resolves the old names inside it.
        return import_module(old) if is_submodule else found
    if isinstance(alias, Gone):
        # This is not an AttributeError, because `from … import` would replace its message.
        raise ImportError(f"{old} no longer exists: {alias.advice}")
    # A `Kept` name resolves to its preserved old implementation, while the warning recommends something else.
    target, replacement = alias if isinstance(alias, Kept) else (alias, alias)
    warn(old, replacement, stacklevel=3)
    target_module, _, attribute = target.rpartition(".")
    return getattr(import_module(target_module), attribute)


class _OldModule(ModuleType):
    """A stand-in for a renamed module, which forwards attribute access to the module that replaces it."""

    __successor__: ModuleType

    def __getattr__(self, name: str) -> Any:
        if name == "__all__":
            return [member for member in dir(self) if not member.startswith("_")]
        return _resolve_old_name(self.__name__, name, self.__successor__)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("__") or isinstance(value, _OldModule):  # set by the import system
            super().__setattr__(name, value)
        else:
            setattr(self.__successor__, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self.__successor__, name)

    def __dir__(self) -> list[str]:
        from fog_common.compat.aliases import NAMES, Gone

        split_names = [old.rpartition(".") for old, alias in NAMES.items() if not isinstance(alias, Gone)]
        old_names = [name for module, _, name in split_names if module == self.__name__]
        return sorted({*dir(self.__successor__), *old_names})


class _Loader:
    """The import loader that creates an `_OldModule` and warns about its name."""

    def __init__(self, new: str) -> None:
        self._new_name = new

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = _OldModule(spec.name)
        module.__successor__ = import_module(self._new_name)
        return module

    def exec_module(self, module: ModuleType) -> None:
        warn(module.__name__, self._new_name)

    def get_code(self, name: str) -> CodeType:
        """Return what `python -m OLD` runs."""
        warn_operator(f"python -m {name} is deprecated; use python -m {self._new_name} instead")
        return compile(
            f"import runpy; runpy.run_module({self._new_name!r}, run_name='__main__', alter_sys=True)", name, "exec"
        )


class _Finder:
    """The import finder for the old names of renamed modules and packages."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith(PACKAGES):
            return None
        from importlib.util import find_spec

        from fog_common.compat.aliases import MODULES

        # The table may list the module itself or a package above it. The most specific row applies.
        matching_rows = (old for old in MODULES if f"{name}.".startswith(f"{old}."))
        old = max(matching_rows, key=len, default=None)
        if old is None:
            return None
        new = MODULES[old] + name.removeprefix(old)
        if (new_spec := find_spec(new)) is None:
            return None
        loader: Any = _Loader(new)
        is_package = new_spec.submodule_search_locations is not None
        if not is_package:  # the old name may have been a package although the new one is not
            is_package = any(old_module.startswith(f"{name}.") for old_module in MODULES)
        return ModuleSpec(name, loader, origin=new_spec.origin, is_package=is_package)
