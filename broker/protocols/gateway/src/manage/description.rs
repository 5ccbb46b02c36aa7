//! What the OpenAPI document says about a kind of resource.

use serde_json::{Value, json};
use utoipa::{IntoParams as _, PartialSchema as _, ToSchema as _};

use super::resource::Resource;
use crate::catalog::{BUSES, TYPES};
use crate::problem::MEDIA_TYPE;

pub(super) struct Description {
    /// The segments of the collection's path that are no parameters. The name of a bus is between two.
    pub(super) collection: &'static [&'static str],
    /// What one is called. Its last word ends the ids of the operations.
    pub(super) noun: &'static str,
    /// The summaries of the operations.
    pub(super) list: &'static str,
    pub(super) get: &'static str,
    pub(super) put: &'static str,
    pub(super) delete: &'static str,
}

/// Adds the operations and their schemas. Returns the path of the collection, and that of one resource.
pub(super) fn describe<R: Resource>(document: &mut Value) -> (String, String) {
    let Description { collection, noun, list, get, put, delete } = R::DESCRIPTION;
    let (tag, word) = (collection[collection.len() - 1], noun.rsplit(' ').next().unwrap_or(noun));
    let name = if [BUSES, TYPES].contains(&tag) { word } else { "name" };
    let all = format!("/v1/{}", collection.join("/{bus}/"));
    let one = format!("{all}/{{{name}}}");
    let reference = |name: &str| json!({"$ref": format!("#/components/schemas/{name}")});
    let (spec, shown) = (reference(&R::Spec::name()), reference(&R::Shown::name()));
    let body = |text: &str, schema: &Value| json!({"description": text, "content": {"application/json": {"schema": schema}}});
    let mut add =
        |path: &str, method: &str, id: String, summary: &str, options: &[Value], mut responses: Value| {
            responses["default"] =
                json!({"description": "Refused", "content": {MEDIA_TYPE: {"schema": reference("Problem")}}});
            let names = path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
            let in_path = names.map(
                |name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}),
            );
            let parameters: Vec<Value> = in_path.chain(options.iter().cloned()).collect();
            let operation = &mut document["paths"][path][method];
            *operation =
                json!({"tags": [tag], "summary": summary, "operationId": id, "responses": responses});
            if !parameters.is_empty() {
                operation["parameters"] = parameters.into();
            }
        };

    let by_name =
        json!({"type": "object", "additionalProperties": spec, "propertyNames": {"type": "string"}});
    let listed = body(&format!("The {}", noun.replace(word, tag)), &by_name);
    add(&all, "get", format!("list_{tag}"), list, &[], json!({"200": listed}));
    let found = body(&format!("The {noun}, with an ETag"), &shown);
    add(&one, "get", format!("get_{word}"), get, &[], json!({"200": found}));
    let if_match = json!({"name": "If-Match", "in": "header", "required": false, "schema": {"type": ["string", "null"]}});
    let mut options = vec![if_match];
    add(
        &one,
        "delete",
        format!("delete_{word}"),
        delete,
        &options,
        json!({"204": {"description": "Deleted"}}),
    );
    options.extend(R::Query::into_params(|| None).iter().map(|parameter| json!(parameter)));
    // Generated clients depend on the order of the parameters.
    options.rotate_left(usize::from(tag == TYPES));
    let written = json!({"200": body("Replaced", &spec), "201": body("Created", &spec)});
    add(&one, "put", format!("put_{word}"), put, &options, written);
    let put = &mut document["paths"][&one]["put"];
    put["requestBody"] = json!({"content": {"application/json": {"schema": spec}}, "required": true});
    if tag == TYPES {
        put["responses"]["default"]["description"] = "Refused; 409 if the schema is incompatible".into();
    }

    let mut schemas =
        vec![(R::Spec::name().into(), R::Spec::schema()), (R::Shown::name().into(), R::Shown::schema())];
    R::Spec::schemas(&mut schemas);
    R::Shown::schemas(&mut schemas);
    for (name, schema) in schemas {
        document["components"]["schemas"][name] = json!(schema);
    }
    (all, one)
}
