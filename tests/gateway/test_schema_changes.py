"""Whether a schema may replace another does not depend on where it describes a property."""

from itertools import product


def forms(**types):
    """Ways to write one schema."""
    plain = {"type": "object", "properties": {name: {"type": kind} for name, kind in types.items()}}
    return [
        {"properties": {"order": plain}},
        {"properties": {"order": {"allOf": [{"type": "object"}, plain]}}},
        {"properties": {"order": {"$ref": "#/definitions/a%20b"}}, "definitions": {"a b": plain}},
        {"properties": {"order": {"$ref": "#o"}}, "$defs": {"o": {"$anchor": "o", **plain}}},
    ]


async def replace(node, old, new):
    path = "/v1/buses/orders/types/t"
    assert (await node.request("PUT", path + "?force=true", {"schema": old})).status < 300
    return (await node.request("PUT", path, {"schema": new})).status


async def test_an_optional_property_is_accepted_and_a_changed_type_is_not(node):
    for types, status in (({"id": "integer", "note": "string"}, 200), ({"id": "string"}, 409)):
        for old, new in product(forms(id="integer"), forms(**types)):
            assert await replace(node, old, new) == status, (old, new)


async def test_recursive_shared_and_alternative_definitions(node):
    text, number = ({"properties": {"id": {"type": kind}}} for kind in ("string", "integer"))
    tree, a, b = {"children": {"items": {"$ref": "#"}}}, {"$ref": "#/$defs/a"}, {"$ref": "#/$defs/b"}
    empty = {"properties": {}}

    assert await replace(node, {"properties": tree}, {"properties": tree | text["properties"]}) == 200
    shared = {"properties": {"x": a, "y": a}, "$defs": {"a": text}}
    assert await replace(node, {"properties": {"x": a, "y": number}, "$defs": {"a": empty}}, shared) == 409
    for keyword, status in (("anyOf", 200), ("allOf", 409)):
        old, new = ({keyword: [a, b], "$defs": {"a": first, "b": number}} for first in (empty, text))
        assert await replace(node, old, new) == status
