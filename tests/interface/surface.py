"""What a program can use of one version of our crates, read from rustdoc's JSON of all of them."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from signature import Crate, Item, Json, Scope, angled, tagged

# In a crate's documentation: only what other crates expose of it is promised.
INTERNAL = "This crate is internal"
# Unstable traits, and those that nearly any new private field takes away.
UNPROMISED_TRAITS = {"Freeze", "RefUnwindSafe", "TrivialClone", "UnsafeUnpin", "UnwindSafe"}


@dataclass
class Declaration:
    signature: str
    # What an item may gain, but not lose. A program can build or match an "open" one by listing all its members.
    properties: set[str] = field(default_factory=set)
    # By what each appends to the path of its parent.
    members: dict[str, "Declaration"] = field(default_factory=dict)
    # A field, a variant, or an item of a trait that has no default.
    must_be_listed: bool = False
    is_hidden: bool = False


class Surface:
    def __init__(self, directory: Path) -> None:
        self.definitions: dict[str, Item] = {}
        files = sorted(directory.glob("*.json"))
        self.crates = {file.stem: Crate(json.loads(file.read_bytes()), self.definitions) for file in files}
        for crate in self.crates.values():
            for number in crate.document["paths"].keys() & crate.document["index"].keys():
                if self.is_ours(crate.key(number)):
                    self.definitions[crate.key(number)] = crate.item(number)

        # The key of the definition behind each promised path.
        self.paths: dict[str, str] = {}
        for name, crate in self.crates.items():
            root = crate.document["root"]
            if INTERNAL not in " ".join((crate.item(root).json["docs"] or "").split()):
                self.add_paths(name, crate.key(root))
        if not self.paths:
            raise ValueError(f"{directory} documents no promised crate")

    def is_ours(self, key: str) -> bool:
        return key.split()[1].split("::")[0] in self.crates

    def add_paths(self, path: str, key: str) -> None:
        self.paths[path] = key
        if key.startswith("module ") and self.is_ours(key):
            for name, child in self.exports(self.definitions[key]).items():
                self.add_paths(f"{path}::{name}", child)

    def exports(self, module: Item) -> dict[str, str]:
        globbed: dict[str, str] = {}
        named: dict[str, str] = {}
        for item in map(module.crate.item, module.inner["variants" if module.kind == "enum" else "items"]):
            if item.is_hidden:
                continue
            source = item.inner if item.kind == "use" else item.json
            if source.get("is_glob"):
                globbed |= self.exports(module.crate.item(source["id"]))
                continue
            key = module.crate.key(source["id"])
            if not (self.is_ours(key) and self.definitions[key].is_hidden):
                # A function may have the name of a module.
                named[source["name"] + "()" * key.startswith("function ")] = key
        return globbed | named

    def declaration(self, key: str) -> Declaration:
        item = self.definitions.get(key)
        if item is None:
            # It is a dependency's, or no crate exports it and rustdoc has left it out.
            return Declaration(key.split()[0] if self.is_ours(key) else key)
        return declare(item, Scope(item.crate))

    def implementations(self) -> Iterator[str]:
        """Each implementation of a trait, and each of its associated types."""
        for crate in self.crates.values():
            for item in map(crate.item, crate.document["index"]):
                inner = item.inner
                if item.kind != "impl" or not inner["trait"] or inner["blanket_impl"] or inner["is_negative"]:
                    continue
                if item.is_hidden or inner["trait"]["path"].split("::")[-1] in UNPROMISED_TRAITS:
                    continue
                scope, generics = enter(item)
                header = f"impl{generics} {scope.path(inner['trait'])} for {scope.name('Self')}"
                yield header
                for member in map(crate.item, inner["items"]):
                    if member.kind == "assoc_type":
                        yield f"{header} with {member.name} = {scope.type(member.inner['type'])}"


def enter(implementation: Item) -> tuple[Scope, str]:
    scope = Scope(implementation.crate)
    generics = scope.generics(implementation.inner["generics"])
    scope.names["Self"] = scope.type(implementation.inner["for"])
    return scope, generics


def declare(item: Item, outer: Scope) -> Declaration:
    scope, inner = outer.nested(), item.inner
    result = Declaration(item.kind, is_hidden=item.is_hidden)
    match item.kind:
        case "function":
            result.signature = scope.function(inner)
            if inner["header"]["is_const"]:
                result.properties.add("const")
            result.must_be_listed = not inner["has_body"]
        case "constant" | "static" | "assoc_const":
            result.signature = f"{'static' if item.kind == 'static' else 'const'} {scope.type(inner['type'])}"
            result.must_be_listed = item.kind == "assoc_const" and inner["value"] is None
        case "type_alias":
            result.signature = f"type{scope.generics(inner['generics'])} = {scope.type(inner['type'])}"
        case "assoc_type":
            result.signature = f"type{scope.generics(inner['generics'])}: {scope.bounds(inner['bounds'])}"
            result.must_be_listed = True
        case "struct_field":
            result.signature = scope.type(inner)
            result.must_be_listed = True
        case "variant":
            add_fields(result, item, scope)
            if inner["discriminant"]:
                result.signature += f" = {inner['discriminant']['value']}"
            result.must_be_listed = True
        case "struct" | "enum":
            result.signature += scope.generics(inner["generics"])
            scope.names["Self"] = f"`{item.crate.key(item.json['id'])}`{angled(scope.names.values())}"
            if item.kind == "struct":
                add_fields(result, item, scope)
            else:
                result.members = members(inner["variants"], scope)
                if item.is_exhaustive:
                    result.properties.add("open")
            add_methods(result, item)
        case "trait":
            result.signature = "unsafe " * inner["is_unsafe"] + f"trait{scope.generics(inner['generics'])}"
            result.signature += f": {scope.bounds(inner['bounds'])}" if inner["bounds"] else ""
            result.members = members(inner["items"], scope)
            result.properties = {"open", "dyn-compatible"} if inner["is_dyn_compatible"] else {"open"}
        case "module" | "macro":
            pass
        case _:
            raise ValueError(f"{item.name} is of the unknown kind {item.kind}")
    return result


def members(numbers: Json, scope: Scope) -> dict[str, Declaration]:
    forms = {"struct_field": ".{}", "function": "::{}()"}
    items = map(scope.crate.item, numbers)
    return {forms.get(item.kind, "::{}").format(item.name): declare(item, scope) for item in items}


def add_fields(result: Declaration, item: Item, scope: Scope) -> None:
    shape, inner = tagged(item.inner["kind"])
    if inner is None:
        fields, has_private = [], False
    elif shape == "tuple":
        fields, has_private = [number for number in inner if number is not None], None in inner
    else:
        fields, has_private = inner["fields"], inner["has_stripped_fields"]
    result.members = members(fields, scope)
    if item.is_exhaustive and not has_private:
        result.properties |= {"open", "a unit"} if inner is None else {"open"}


def add_methods(result: Declaration, item: Item) -> None:
    for implementation in map(item.crate.item, item.inner["impls"]):
        if implementation.inner["trait"] or implementation.is_hidden:
            continue
        scope, generics = enter(implementation)
        for name, member in members(implementation.inner["items"], scope).items():
            if "<" in scope.name("Self"):
                member.signature += f" in impl{generics} {scope.name('Self')}"
            # Blocks for different type arguments may each define the name.
            if other := result.members.get(name):
                member.signature = "; ".join(sorted([*other.signature.split("; "), member.signature]))
            result.members[name] = member
