"""Writes the types of rustdoc's JSON as text, without what a caller cannot notice: aliases, `Self`, the names of
parameters, and the order and place of bounds."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

Json = Any

REFERENCE = re.compile(r"`([^`]*)`")
# Names that several modules of the standard library define.
AMBIGUOUS = re.compile(r"Builder|Cursor|Drain|Entry|Error|(Into)?Iter(Mut)?|Ordering|Range\w*|Result|Write")


def short_name(key: str) -> str:
    return key.split("::")[-1]


def tagged(value: Json) -> tuple[str, Json]:
    """The variant and the contents of a serialized enum."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


@dataclass(eq=False)
class Crate:
    document: Json
    # The items of all our crates, by `Crate.key`.
    definitions: dict[str, "Item"]

    def item(self, number: int) -> "Item":
        local = self.document["index"].get(str(number))
        return Item(self, local) if local else self.definitions[self.key(number)]

    def key(self, number: int) -> str:
        """The kind of an item and the path of its definition. Unlike its number, that is the same in every crate."""
        summary = self.document["paths"][str(number)]
        path = summary["path"]
        if path[0] in ("alloc", "core", "std"):
            # Toolchains move these between crates and private modules, and turn structs into aliases.
            module = f"{path[1]}::" if AMBIGUOUS.fullmatch(path[-1]) and path[1] != "result" else ""
            return f"item std::{module}{path[-1]}"
        return f"{summary['kind']} {'::'.join(path)}"


class Item:
    def __init__(self, crate: Crate, json: Json) -> None:
        self.crate = crate
        self.json = json
        self.name: str = json["name"]
        self.kind, self.inner = tagged(json["inner"])
        self.is_hidden = "#[doc(hidden)]" in str(json["attrs"])
        self.is_exhaustive = "non_exhaustive" not in json["attrs"]


class Scope:
    """The generic parameters at one place. A named type is written as its key in backticks."""

    def __init__(self, crate: Crate, names: dict[str, str] | None = None) -> None:
        self.crate = crate
        self.names = dict(names or {})

    def nested(self) -> "Scope":
        return Scope(self.crate, self.names)

    def bind(self, parameters: Json) -> None:
        for parameter in parameters:
            prefix = "'l" if "lifetime" in parameter["kind"] else "T"
            self.names[parameter["name"]] = f"{prefix}{len(self.names)}"

    def name(self, name: str) -> str:
        return self.names.get(name, name)

    def generics(self, generics: Json) -> str:
        """Brings the parameters into scope, and writes them with their bounds."""
        parameters = [each for each in generics["params"] if not tagged(each["kind"])[1].get("is_synthetic")]
        self.bind(parameters)
        declared = []
        constraints = []
        for parameter in parameters:
            name, (kind, inner) = self.name(parameter["name"]), tagged(parameter["kind"])
            constraints.append((name, inner))
            if kind == "const":
                name = f"const {name}: {self.type(inner['type'])}"
            if default := inner.get("default"):
                name += f" = {default if kind == 'const' else self.type(default)}"
            declared.append(name)
        for _, inner in map(tagged, generics["where_predicates"]):
            subject = self.type(inner["type"]) if "type" in inner else self.name(inner["lifetime"])
            constraints.append((subject, inner))
        bounds = {
            f"{subject}: {bound}"
            for subject, inner in constraints
            for bound in [
                *map(self.bound, inner.get("bounds", [])),
                *map(self.name, inner.get("outlives", [])),
            ]
        }
        return angled(declared + sorted(bounds))

    def bounds(self, bounds: Json) -> str:
        return " + ".join(sorted(map(self.bound, bounds)))

    def bound(self, bound: Json) -> str:
        match tagged(bound):
            case "trait_bound", inner:
                return ("?" if inner["modifier"] == "maybe" else "") + self.trait(inner)
            case "outlives", lifetime:
                return self.name(lifetime)
            case "use", captured:
                return f"use<{', '.join(self.name(tagged(each)[1]) for each in captured)}>"
        raise ValueError(f"unknown bound: {bound}")

    def trait(self, bound: Json) -> str:
        scope = self.nested()
        scope.bind(bound["generic_params"])
        return scope.path(bound["trait"])

    def function(self, function: Json) -> str:
        header, signature = function["header"], function["sig"]
        qualifiers = "async " * header["is_async"] + "unsafe " * header["is_unsafe"]
        generics = self.generics(function["generics"]) if "generics" in function else ""
        inputs = ["self: " * (name == "self") + self.type(each) for name, each in signature["inputs"]]
        return f"{qualifiers}fn{generics}{self.call(inputs, signature['output'])}"

    def call(self, inputs: Iterable[str], output: Json) -> str:
        return f"({', '.join(inputs)})" + (f" -> {self.type(output)}" if output else "")

    def type(self, value: Json) -> str:
        match tagged(value):
            case "resolved_path", path:
                return self.path(path)
            case (("generic" | "primitive"), name):
                return self.name(name)
            case "tuple", parts:
                return f"({', '.join(map(self.type, parts))})"
            case "slice", element:
                return f"[{self.type(element)}]"
            case "array", inner:
                return f"[{self.type(inner['type'])}; {self.name(inner['len'])}]"
            case "borrowed_ref", inner:
                lifetime = f"{self.name(inner['lifetime'] or '')} ".removeprefix("'_ ").lstrip()
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{self.type(inner['type'])}"
            case "raw_pointer", inner:
                return f"*{'mut' if inner['is_mutable'] else 'const'} {self.type(inner['type'])}"
            case "impl_trait", bounds:
                return f"impl {self.bounds(bounds)}"
            case "dyn_trait", inner:
                outlives = [self.name(inner["lifetime"])] if inner["lifetime"] else []
                return f"dyn {' + '.join(sorted(map(self.trait, inner['traits'])) + outlives)}"
            case "function_pointer", inner:
                scope = self.nested()
                scope.bind(inner["generic_params"])
                return scope.function(inner)
            case "qualified_path", inner:
                return f"{self.type(inner['self_type'])}::{inner['name']}{self.arguments(inner['args'])}"
        raise ValueError(f"unknown type: {value}")

    def path(self, path: Json) -> str:
        key = self.crate.key(path["id"])
        alias = self.crate.definitions.get(key)
        if alias is None or alias.kind != "type_alias":
            return f"`{key}`{self.arguments(path['args'])}"
        given = path["args"]["angle_bracketed"]["args"] if path["args"] else []
        lifetimes = (self.argument(each) for each in given if "lifetime" in each)
        others = (self.argument(each) for each in given if "lifetime" not in each)
        scope = Scope(alias.crate)
        for parameter in alias.inner["generics"]["params"]:
            kind, inner = tagged(parameter["kind"])
            value = next(lifetimes, "'_") if kind == "lifetime" else next(others, None)
            scope.names[parameter["name"]] = value or scope.type(inner["default"])
        return scope.type(alias.inner["type"])

    def arguments(self, arguments: Json) -> str:
        if not arguments:
            return ""
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return self.call(map(self.type, inner["inputs"]), inner["output"])
        parts = [text for text in map(self.argument, inner["args"]) if text != "'_"]
        for constraint in inner["constraints"]:
            kind, value = tagged(constraint["binding"])
            binding = f" = {self.argument(value)}" if kind == "equality" else f": {self.bounds(value)}"
            parts.append(constraint["name"] + binding)
        return angled(parts)

    def argument(self, argument: Json) -> str:
        kind, inner = tagged(argument)
        if kind == "type":
            return self.type(inner)
        return self.name(inner if kind == "lifetime" else inner["value"] or inner["expr"])
