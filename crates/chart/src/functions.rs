// SPDX-License-Identifier: Apache-2.0
//! The functions of Sprig and Helm that the chart uses. Values are immutable, so `set` and `merge` return a copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use gotmpl::Value::{self, Bool, Float, Int, List, Map, Nil, Uint};
use gotmpl::{Template, TemplateError};
use serde_json::Value as Json;

type Entries = BTreeMap<Arc<str>, Value>;
/// `None` if the arguments do not fit.
type Group = fn(&str, &[Value]) -> Option<Value>;

const GROUPS: [(Group, &str); 4] = [
    (
        on_values,
        "add deepCopy default empty fromJson fromYamlArray int kindIs ternary toJson toString toYaml",
    ),
    (
        on_text,
        "b64enc contains lower nindent quote replace splitList splitn trimPrefix trimSuffix upper",
    ),
    (
        on_lists,
        "append compact concat first has join last list sortAlpha uniq",
    ),
    (
        on_maps,
        "dict dig get hasKey keys merge mergeOverwrite omit pick set unset",
    ),
];

pub(crate) fn register(mut template: Template) -> Template {
    for (group, names) in GROUPS {
        for name in names.split(' ') {
            template = template.func(name, move |arguments| {
                group(name, arguments).ok_or_else(|| {
                    let types = Vec::from_iter(arguments.iter().map(Value::type_name));
                    TemplateError::Exec(format!(
                        "{name} cannot take arguments of the types {types:?}"
                    ))
                })
            });
        }
    }
    template.func("fail", |message| {
        Err(TemplateError::Exec(message.iter().map(text).collect()))
    })
}

fn on_values(name: &str, arguments: &[Value]) -> Option<Value> {
    Some(match (name, arguments) {
        ("add", terms) => Int(terms.iter().map(integer).sum()),
        ("deepCopy", [value]) => value.clone(),
        ("default", [_, value]) if value.is_truthy() => value.clone(),
        ("default", [default, ..]) => default.clone(),
        ("empty", [value]) => Bool(!value.is_truthy()),
        ("fromJson", [json]) => from_json(&serde_json::from_str(json.as_str()?).ok()?),
        ("fromYamlArray", [yaml]) => from_json(&crate::documents(yaml.as_str()?).ok()?.pop()?),
        ("int", [value]) => Int(integer(value)),
        ("kindIs", [kind, value]) => Bool(matches!(
            (kind.as_str()?, value),
            ("bool", Bool(_)) | ("string", Value::String(_)) | ("slice", List(_)) | ("map", Map(_))
        )),
        ("ternary", [value, _, Bool(true)] | [_, value, Bool(false)]) => value.clone(),
        ("toJson", [value]) => string(to_json(value).to_string()),
        ("toString", [value]) => string(text(value)),
        ("toYaml", [value]) => string(
            serde_saphyr::to_string(&to_json(value))
                .ok()?
                .strip_suffix('\n')?,
        ),
        _ => return None,
    })
}

fn on_text(name: &str, arguments: &[Value]) -> Option<Value> {
    let texts = Vec::from_iter(arguments.iter().map(text));
    Some(match (name, &texts[..]) {
        ("b64enc", [text]) => string(base64::engine::general_purpose::STANDARD.encode(text)),
        ("contains", [part, text]) => Bool(text.contains(part)),
        ("lower", [text]) => string(text.to_lowercase()),
        ("nindent", [width, text]) => {
            let line_start = format!("\n{}", " ".repeat(width.parse().ok()?));
            string(format!("\n{text}").replace('\n', &line_start))
        }
        ("quote", [text]) => string(Json::from(text.as_str()).to_string()),
        ("replace", [old, new, text]) => string(text.replace(old, new)),
        ("splitList", [separator, text]) => List(text.split(separator).map(string).collect()),
        ("splitn", [separator, count, text]) => {
            let parts = text.splitn(count.parse().ok()?, separator).enumerate();
            map(parts.map(|(index, part)| (format!("_{index}").into(), string(part))))
        }
        ("trimPrefix", [prefix, text]) => string(text.strip_prefix(prefix).unwrap_or(text)),
        ("trimSuffix", [suffix, text]) => string(text.strip_suffix(suffix).unwrap_or(text)),
        ("upper", [text]) => string(text.to_uppercase()),
        _ => return None,
    })
}

fn on_lists(name: &str, arguments: &[Value]) -> Option<Value> {
    Some(match (name, arguments) {
        ("append", [List(list), item]) => List(list.iter().chain([item]).cloned().collect()),
        ("compact", [List(list)]) => List(
            list.iter()
                .filter(|item| item.is_truthy())
                .cloned()
                .collect(),
        ),
        ("concat", lists) => List(lists.iter().flat_map(items).cloned().collect()),
        ("first", [List(list)]) => list.first().cloned().unwrap_or(Nil),
        ("has", [item, List(list)]) => Bool(list.contains(item)),
        ("join", [separator, list]) => {
            string(Vec::from_iter(items(list).iter().map(text)).join(separator.as_str()?))
        }
        ("last", [List(list)]) => list.last().cloned().unwrap_or(Nil),
        ("list", list) => List(list.into()),
        ("sortAlpha", [List(list)]) => {
            let mut sorted = list.to_vec();
            sorted.sort_by_key(text);
            List(sorted.into())
        }
        ("uniq", [List(list)]) => {
            let firsts = list
                .iter()
                .enumerate()
                .filter(|(index, item)| !list[..*index].contains(item));
            List(firsts.map(|(_, item)| item.clone()).collect())
        }
        _ => return None,
    })
}

fn on_maps(name: &str, arguments: &[Value]) -> Option<Value> {
    Some(match (name, arguments) {
        ("dict", pairs) => map(pairs
            .as_chunks()
            .0
            .iter()
            .map(|[key, value]| (text(key).into(), value.clone()))),
        ("dig", [path @ .., default, root]) => {
            let found = path
                .iter()
                .try_fold(root, |value, key| value.field(key.as_str()?));
            found.unwrap_or(default).clone()
        }
        ("get", [Map(entries), key]) => entries
            .get(key.as_str()?)
            .cloned()
            .unwrap_or_else(|| string("")),
        ("hasKey", [Map(entries), key]) => Bool(entries.contains_key(key.as_str()?)),
        ("keys", [Map(entries)]) => List(entries.keys().cloned().map(Value::String).collect()),
        ("merge", [first, others @ ..]) => others
            .iter()
            .fold(first.clone(), |old, new| merge(&old, new, Value::is_truthy)),
        ("mergeOverwrite", [old, new]) => merge(old, new, |_| false),
        ("omit" | "unset" | "pick", [Map(entries), keys @ ..]) => {
            let is_listed = |key: &str| keys.iter().any(|listed| listed.as_str() == Some(key));
            map(Entries::clone(entries)
                .into_iter()
                .filter(|(key, _)| is_listed(key) == (name == "pick")))
        }
        ("set", [Map(entries), key, value]) => map(Entries::clone(entries)
            .into_iter()
            .chain([(text(key).into(), value.clone())])),
        _ => return None,
    })
}

/// `stays` decides on an old value that is not a map.
fn merge(old: &Value, new: &Value, stays: fn(&Value) -> bool) -> Value {
    let (Map(old), Map(new)) = (old, new) else {
        return if stays(old) { old } else { new }.clone();
    };
    let merged = new.iter().map(|(key, new)| {
        (
            Arc::clone(key),
            merge(old.get(key).unwrap_or(&Nil), new, stays),
        )
    });
    map(Entries::clone(old).into_iter().chain(merged))
}

/// A single value counts as a list of one.
fn items(value: &Value) -> &[Value] {
    match value {
        List(items) => items,
        Nil => &[],
        single => std::slice::from_ref(single),
    }
}

fn integer(value: &Value) -> i64 {
    text(value).parse().unwrap_or_default()
}

pub(crate) fn text(value: &Value) -> String {
    value.to_string()
}

fn string(text: impl Into<Arc<str>>) -> Value {
    Value::String(text.into())
}

fn map(entries: impl Iterator<Item = (Arc<str>, Value)>) -> Value {
    Map(Arc::new(entries.collect()))
}

pub(crate) fn from_json(json: &Json) -> Value {
    match json {
        Json::Null => Nil,
        Json::Bool(value) => Bool(*value),
        Json::Number(number) => number
            .as_i64()
            .map(Int)
            .or(number.as_f64().map(Float))
            .unwrap_or(Nil),
        Json::String(text) => string(text.as_str()),
        Json::Array(items) => List(items.iter().map(from_json).collect()),
        Json::Object(fields) => map(fields
            .iter()
            .map(|(key, value)| (key.as_str().into(), from_json(value)))),
    }
}

fn to_json(value: &Value) -> Json {
    match value {
        Bool(value) => (*value).into(),
        Int(number) => (*number).into(),
        Uint(number) => (*number).into(),
        Float(number) => (*number).into(),
        Value::String(text) => (**text).into(),
        List(items) => items.iter().map(to_json).collect(),
        Map(entries) => entries
            .iter()
            .map(|(key, value)| (&**key, to_json(value)))
            .collect(),
        _ => Json::Null,
    }
}
