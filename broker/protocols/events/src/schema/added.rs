//! Finds the properties that only a new schema describes. Schemas are compared by the place in the data that they apply to,
//! because references and `allOf` let the description of a property move.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::Invalid;

/// The limit on the pairs of subschemas that are compared. Beyond it, no property counts as added.
const PAIRS_MAX: usize = 200_000;
/// The keywords whose schemas apply to the same value, to its members without a name in `properties`, and to its items.
const IN_PLACE: [&str; 8] = ["allOf", "anyOf", "oneOf", "not", "if", "then", "else", "dependentSchemas"];
const OTHER_MEMBERS: [&str; 3] = ["additionalProperties", "patternProperties", "unevaluatedProperties"];
const ITEMS: [&str; 4] = ["items", "prefixItems", "contains", "unevaluatedItems"];
const DEFINITIONS: [&str; 2] = ["$defs", "definitions"];

/// `new` without the properties that `old` describes nowhere that they apply.
pub(super) fn without_added_properties(old: &Value, new: &Value) -> Value {
    let mut reduced = new.clone();
    for ((pointer, name), is_added) in properties(old, new).unwrap_or_default() {
        if is_added
            && let Some(Value::Object(properties)) = reduced.pointer_mut(&format!("{pointer}/properties"))
        {
            properties.shift_remove(&name);
        }
    }
    reduced
}

/// Whether each property of `new` is added, by the pointer of its parent and its name.
fn properties(old: &Value, new: &Value) -> Option<BTreeMap<(String, String), bool>> {
    let (mut found, mut seen, mut pairs) = (BTreeMap::new(), BTreeSet::new(), 0);
    // A subschema of `new`, and those of `old` that may apply to the same value.
    let mut open = vec![(String::new(), vec![old])];
    while let Some((pointer, olds)) = open.pop() {
        let (schema, olds) = (new.pointer(&pointer)?, expanded(old, olds)?);
        let addresses: Vec<*const Value> = olds.iter().map(|old| std::ptr::from_ref(*old)).collect();
        if !seen.insert((pointer.clone(), addresses)) {
            continue;
        }
        let mut visit = |pointer: String, counterparts| {
            pairs += olds.len() + 1;
            open.push((pointer, counterparts));
            (pairs <= PAIRS_MAX).then_some(())
        };
        if let Some(reference) = reference(schema) {
            visit(resolve(new, reference)?, olds.clone())?;
        }
        for (path, branch) in children(schema, &IN_PLACE) {
            // An alternative that is written as before has nothing to do with the other alternatives.
            let is_alternative = path.starts_with("/anyOf/") || path.starts_with("/oneOf/");
            let same = olds.iter().find(|old| is_alternative && **old == branch);
            visit(format!("{pointer}{path}"), same.map_or_else(|| olds.clone(), |same| vec![*same]))?;
        }
        for (path, _) in children(schema, &ITEMS) {
            visit(format!("{pointer}{path}"), all_children(&olds, &ITEMS))?;
        }
        for (path, _) in children(schema, &OTHER_MEMBERS) {
            let named = olds.iter().copied().filter_map(|old| old["properties"].as_object()).flatten();
            let unnamed = named.filter(|(name, _)| schema["properties"].get(name.as_str()).is_none());
            let mut members = all_children(&olds, &OTHER_MEMBERS);
            members.extend(unnamed.map(|(_, member)| member));
            visit(format!("{pointer}{path}"), members)?;
        }
        for (name, _) in schema["properties"].as_object().into_iter().flatten() {
            let members = descriptions(&olds, name);
            *found.entry((pointer.clone(), name.clone())).or_insert(true) &= members.is_empty();
            visit(format!("{pointer}/properties{}", Invalid::at(name, "").pointer), members)?;
        }
    }
    Some(found)
}

/// What these schemas of an object say about one of its members.
fn descriptions<'a>(schemas: &[&'a Value], name: &str) -> Vec<&'a Value> {
    let of_one = |schema: &'a Value| match schema["properties"].get(name) {
        Some(named) => vec![named],
        None => all_children(&[schema], &OTHER_MEMBERS),
    };
    schemas.iter().copied().flat_map(of_one).collect()
}

/// The schemas with all that they refer to or combine. `None` if a reference is not understood.
fn expanded<'a>(root: &'a Value, mut open: Vec<&'a Value>) -> Option<Vec<&'a Value>> {
    let mut all = BTreeMap::new();
    while let Some(schema) = open.pop() {
        if all.insert(std::ptr::from_ref(schema), schema).is_none() {
            open.extend(all_children(&[schema], &IN_PLACE));
            if let Some(reference) = reference(schema) {
                open.push(root.pointer(&resolve(root, reference)?)?);
            }
        }
    }
    Some(all.into_values().collect())
}

fn reference(schema: &Value) -> Option<&str> {
    schema.get("$ref").or_else(|| schema.get("$dynamicRef"))?.as_str()
}

/// The pointer of a reference's target. An id or an anchor has to be that of the root or of one of its definitions.
fn resolve(root: &Value, reference: &str) -> Option<String> {
    let find = |is_it: &dyn Fn(&Value) -> bool| {
        let mut schemas = std::iter::once((String::new(), root)).chain(children(root, &DEFINITIONS));
        schemas.find(|(_, schema)| is_it(schema)).map(|(pointer, _)| pointer)
    };
    let (id, fragment) = reference.split_once('#').unwrap_or((reference, ""));
    if !fragment.is_empty() && !fragment.starts_with('/') {
        return find(&|schema| schema["$anchor"] == fragment || schema["$dynamicAnchor"] == fragment);
    }
    let has_id = |schema: &Value| {
        schema["$id"].as_str().is_some_and(|own| own.rsplit('/').next() == id.rsplit('/').next())
    };
    let base = if id.is_empty() { String::new() } else { find(&has_id)? };
    Some(format!("{base}{}", percent_encoding::percent_decode_str(fragment).decode_utf8().ok()?))
}

fn all_children<'a>(schemas: &[&'a Value], keywords: &[&str]) -> Vec<&'a Value> {
    schemas.iter().copied().flat_map(|schema| children(schema, keywords)).map(|(_, child)| child).collect()
}

/// The subschemas under these keywords, with their relative pointers. A keyword that is `true` or `false` describes nothing.
fn children<'a>(schema: &'a Value, keywords: &[&str]) -> Vec<(String, &'a Value)> {
    let mut children = Vec::new();
    for &keyword in keywords {
        let is_map = matches!(keyword, "patternProperties" | "dependentSchemas" | "$defs" | "definitions");
        match &schema[keyword] {
            Value::Array(list) => {
                children
                    .extend(list.iter().enumerate().map(|(at, child)| (format!("/{keyword}/{at}"), child)));
            }
            Value::Object(map) if is_map => {
                children
                    .extend(map.iter().map(|(name, child)| {
                        (format!("/{keyword}{}", Invalid::at(name, "").pointer), child)
                    }));
            }
            child @ Value::Object(_) => children.push((format!("/{keyword}"), child)),
            _ => {}
        }
    }
    children
}
