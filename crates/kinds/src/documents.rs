// SPDX-License-Identifier: Apache-2.0
//! One-shot manifest loader for CLI commands. Reads objects of any kind, with their source locations, from files and
//! directories.
//!
//! It reads the same files in the same way as a watched directory source.

use std::collections::HashMap;
use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::Secret;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::diagnostic::{Diagnostic, Severity};
use crate::object::{Object, with_type};
use crate::parse::{self, Format, MAX_DIRECTORY_DEPTH, MAX_FILE_BYTES, ParsedItem, known};
use crate::tree::{self, Node, Step, decode, decode_with_ignored, field_path};

/// One object as it was written.
#[derive(Clone, Debug)]
pub struct Document {
    /// Empty for an object that came from no file.
    pub file: PathBuf,
    pub value: Value,
    /// The line of each field, as in `spec.rules[0]`. The empty path is the object itself.
    lines: HashMap<String, u32>,
}

impl From<Value> for Document {
    fn from(value: Value) -> Self {
        Self {
            file: PathBuf::new(),
            value,
            lines: HashMap::new(),
        }
    }
}

impl Document {
    /// The string at a JSON pointer such as `/metadata/name`; empty if there is none.
    pub fn text(&self, pointer: &str) -> &str {
        let value = self.value.pointer(pointer);
        value.and_then(Value::as_str).unwrap_or_default()
    }

    pub fn kind(&self) -> &str {
        self.text("/kind")
    }

    /// The API group, empty for the core one.
    pub fn group(&self) -> &str {
        self.text("/apiVersion")
            .rsplit_once('/')
            .unwrap_or_default()
            .0
    }

    pub fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    /// Empty if the object specifies none.
    pub fn namespace(&self) -> &str {
        self.text("/metadata/namespace")
    }

    /// The line of a field such as `spec.rules[0].from`, or else of its nearest ancestor.
    pub fn line(&self, mut field: &str) -> Option<u32> {
        loop {
            match self.lines.get(field) {
                None if !field.is_empty() => field = &field[..field.rfind(['.', '[']).unwrap_or(0)],
                line => return line.copied(),
            }
        }
    }

    /// The typed object, if its kind is supported and it is valid, and the problems that a source would report for it.
    pub fn object(&self) -> (Option<Object>, Vec<Diagnostic>) {
        let (mut typed, mut problems) = (None, Vec::new());
        for item in parse::parse(&self.value.to_string(), Format::Json) {
            match item {
                ParsedItem::Object { object, .. } => typed = Some(object),
                ParsedItem::Finding(finding) => {
                    let line = self.line(finding.field.as_deref().unwrap_or_default());
                    problems.push(finding.to_diagnostic(&self.file, line));
                }
            }
        }
        (typed, problems)
    }

    /// Validates an object against `T`, for kinds that sources do not read. Unknown fields are warnings.
    pub fn check<T: DeserializeOwned>(&self) -> Vec<Diagnostic> {
        let text = self.value.to_string();
        let errors = match tree::from_json(&text).map(|node| decode_with_ignored::<T>(&node)) {
            Err(error) => vec![(Severity::Error, None, error.reason)],
            Ok(Err(error)) => vec![(Severity::Error, error.field(), error.reason)],
            Ok(Ok((_, ignored))) => {
                let fields = ignored
                    .iter()
                    .map(|ignored| Some(field_path(&ignored.path)));
                let unknown = |field| (Severity::Warning, field, "unknown field".to_owned());
                fields.map(unknown).collect()
            }
        };
        let problem = |(severity, field, reason): (_, Option<String>, _)| Diagnostic {
            line: self.line(field.as_deref().unwrap_or_default()),
            field,
            ..Diagnostic::new(severity, &self.file, reason)
        };
        errors.into_iter().map(problem).collect()
    }
}

/// Replaces spellings such as `yes` and `80.0` with the booleans and integers of the typed object.
fn normalize_scalars<T: DeserializeOwned + Serialize>(raw: &mut Value, node: &Node<'_>) {
    fn normalize(raw: &mut Value, typed: &Value) {
        match raw {
            Value::Object(fields) => fields
                .iter_mut()
                .for_each(|(key, field)| normalize(field, &typed[key])),
            Value::Array(items) => items
                .iter_mut()
                .enumerate()
                .for_each(|(index, item)| normalize(item, &typed[index])),
            Value::Null => {}
            _ if typed.is_boolean() || typed.is_i64() => *raw = typed.clone(),
            _ => {}
        }
    }
    if let Ok(typed) = decode::<T>(node) {
        // `to_value` would compile a second serializer for every kind.
        let json = serde_json::to_vec(&typed).unwrap_or_default();
        normalize(raw, &serde_json::from_slice(&json).unwrap_or_default());
    }
}

/// Decoding drops nulls. They stay if a source reads the object differently with them, as where absence widens access.
fn keep_mistaken_nulls(value: &mut Value, node: &Node<'_>) {
    let mut written = value.clone();
    restore_nulls(&mut written, node);

    let read = |value: &Value| {
        let (object, problems) = Document::from(value.clone()).object();
        (object, problems.len())
    };
    if written != *value && read(&written) != read(value) {
        *value = written;
    }
}

fn restore_nulls(raw: &mut Value, node: &Node<'_>) {
    match (raw, &node.value) {
        (Value::Object(fields), tree::Value::Mapping(entries)) => {
            for (key, child) in entries {
                if let Some(field) = fields.get_mut(&**key) {
                    restore_nulls(field, child);
                } else if child.is_null() {
                    fields.insert(key.to_string(), Value::Null);
                }
            }
        }
        (Value::Array(items), tree::Value::Sequence(children)) => {
            for (item, child) in items.iter_mut().zip(children) {
                restore_nulls(item, child);
            }
        }
        _ => {}
    }
}

/// The objects that were read, in order, and the errors.
#[derive(Debug, Default)]
pub struct Documents {
    pub objects: Vec<Document>,
    pub problems: Vec<Diagnostic>,
}

impl Documents {
    /// Reads each path: a file of any name, a directory of manifests (recursively), or `-` for standard input.
    pub fn read(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Self {
        let mut documents = Self::default();
        for path in paths {
            match path.as_ref() {
                path if path == Path::new("-") => documents.add_stream(path, Ok(io::stdin())),
                path if path.is_dir() => documents.add_directory(path, 0),
                path => documents.add_stream(path, fs::File::open(path)),
            }
        }
        documents
    }

    /// Reads the contents of one file.
    pub fn parse(file: impl AsRef<Path>, contents: &[u8]) -> Self {
        let mut documents = Self::default();
        documents.add_stream(file.as_ref(), Ok(contents));
        documents
    }

    fn add_directory(&mut self, directory: &Path, depth: usize) {
        if depth > MAX_DIRECTORY_DEPTH {
            let reason = format!("not read: more than {MAX_DIRECTORY_DEPTH} directories deep");
            return self.reject(directory, None, reason);
        }
        let listed = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let mut entries = match listed {
            Ok(entries) => entries,
            Err(error) => return self.reject(directory, None, error.to_string()),
        };
        entries.retain(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            let path = entry.path();
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.add_directory(&path, depth + 1);
            } else if parse::format_by_extension(&path).is_none() {
                // Not a manifest.
            } else if fs::metadata(&path).is_ok_and(|file| !file.is_file()) {
                self.reject(&path, None, "not a regular file".to_owned());
            } else {
                self.add_stream(&path, fs::File::open(&path));
            }
        }
    }

    fn add_stream(&mut self, file: &Path, stream: io::Result<impl io::Read>) {
        let mut bytes = Vec::new();
        let read = stream.and_then(|from| from.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
        let text = match read {
            Err(error) => Err(error.to_string()),
            Ok(length) if length as u64 > MAX_FILE_BYTES => {
                Err(format!("larger than {} MiB", MAX_FILE_BYTES >> 20))
            }
            Ok(_) => parse::decode_text(bytes),
        };
        match text {
            Ok(text) => self.add_text(file, &text),
            Err(reason) => self.reject(file, None, reason),
        }
    }

    fn add_text(&mut self, file: &Path, text: &str) {
        let format = parse::detect_format(file, text);
        let mut budget = tree::MAX_COPIED_BYTES;
        for part in parse::split_documents(text, format) {
            // JSON is also YAML, and the YAML parser provides line numbers.
            let read = match (format, tree::from_yaml(part.text, &mut budget)) {
                (Format::Yaml, yaml) => {
                    yaml.and_then(|read| read.over_budget.map_or(Ok(read.nodes), Err))
                }
                (Format::Json, yaml) => tree::from_json(part.text)
                    .map(|node| yaml.map_or(vec![node], |read| read.nodes)),
            };
            match read {
                Ok(nodes) => {
                    for node in nodes.iter().filter(|node| !node.is_null()) {
                        self.add_node(file, part.lines_before, node, None);
                    }
                }
                Err(error) => {
                    let line = error.line.map(|line| line + part.lines_before);
                    self.reject(file, line, error.reason);
                }
            }
        }
    }

    /// `list_type` is the API version and kind that the items of a typed list may omit.
    fn add_node(
        &mut self,
        file: &Path,
        offset: u32,
        node: &Node<'_>,
        list_type: Option<[&str; 2]>,
    ) {
        let line = (node.line > 0).then_some(node.line + offset);
        let [version, kind] = ["apiVersion", "kind"].map(|key| node.field(key)?.text());
        let Some([version, kind]) = version.zip(kind).map(Into::into).or(list_type) else {
            let reason = "expected an object with apiVersion, kind and metadata";
            return self.reject(file, line, reason.to_owned());
        };
        if let Some(items) = parse::list_items(node, kind) {
            let item_kind = kind.strip_suffix("List").filter(|kind| !kind.is_empty());
            for item in items
                .iter()
                .filter(|item| !matches!(item.value, tree::Value::Null))
            {
                self.add_node(file, offset, item, item_kind.map(|kind| [version, kind]));
            }
            return;
        }
        let support = known::classify(version, kind);
        let node = &*match support {
            known::KindSupport::Supported(kind) => parse::spelling::canonical(kind, node),
            _ => std::borrow::Cow::Borrowed(node),
        };
        let mut fields: serde_json::Map<_, _> = match decode(node) {
            Ok(fields) => fields,
            Err(error) => return self.reject(file, line, error.reason),
        };
        fields.insert("apiVersion".to_owned(), version.into());
        fields.insert("kind".to_owned(), kind.into());
        let mut value = fields.into();
        match (support, kind) {
            (known::KindSupport::Supported(kind), _) => {
                with_type!(kind, T => normalize_scalars::<T>(&mut value, node));
                keep_mistaken_nulls(&mut value, node);
            }
            (_, "StatefulSet") => normalize_scalars::<StatefulSet>(&mut value, node),
            (_, "DaemonSet") => normalize_scalars::<DaemonSet>(&mut value, node),
            (_, "Secret") => normalize_scalars::<Secret>(&mut value, node),
            _ => {}
        }
        let mut lines = HashMap::new();
        add_lines(node, offset, &mut Vec::new(), &mut lines);
        self.objects.push(Document {
            file: file.to_owned(),
            value,
            lines,
        });
    }

    fn reject(&mut self, file: &Path, line: Option<u32>, reason: String) {
        let problem = Diagnostic::new(Severity::Error, file, reason);
        self.problems.push(Diagnostic { line, ..problem });
    }
}

fn add_lines(node: &Node<'_>, offset: u32, path: &mut Vec<Step>, lines: &mut HashMap<String, u32>) {
    if node.line == 0 {
        return;
    }
    lines.insert(field_path(path), node.line + offset);
    let children: Vec<_> = match &node.value {
        tree::Value::Mapping(entries) => entries
            .iter()
            .map(|(key, child)| (Step::Field(key.to_string()), child))
            .collect(),
        tree::Value::Sequence(items) => (0..).map(Step::Index).zip(items).collect(),
        _ => return,
    };
    for (step, child) in children {
        path.push(step);
        add_lines(child, offset, path, lines);
        path.pop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: a\n";
    const B: &str = r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "b"}}"#;

    #[test]
    fn a_null_that_would_widen_access_stays_a_defect() {
        let text = "{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: a}, spec: {action: null, rules: [{}]}}";
        let (object, _) = Documents::parse("a.yaml", text.as_bytes()).objects[0].object();
        assert_eq!(object.unwrap().defects()[0].field, "spec.action");
    }

    #[test]
    fn only_the_nulls_that_matter_are_kept() {
        for (rule, is_kept) in [
            ("{}", false),
            ("{from: null}", true),
            ("{form: null}", true),
        ] {
            let text = format!(
                "{{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {{name: a, labels: null}}, spec: {{rules: [{rule}]}}}}"
            );
            let read = Documents::parse("a.yaml", text.as_bytes());
            assert_eq!(
                read.objects[0].value.to_string().contains("null"),
                is_kept,
                "{rule}"
            );
        }
    }

    #[test]
    fn a_broken_document_is_reported_with_its_line_and_the_others_are_read() {
        let cases = [
            (
                "x.yaml",
                format!("{A}---\n[\n---\n{B}").into_bytes(),
                2,
                "x.yaml:6: not valid YAML",
            ),
            (
                "x.yaml",
                format!("{A}---\nname: b\n").into(),
                1,
                "x.yaml:6: expected an object",
            ),
            (
                "x.json",
                format!("{B}\n\n{{\"a\":\n,}}").into(),
                1,
                "x.json:4: not valid JSON",
            ),
            (
                "x.yaml",
                b"\xff\xfea\0\n\0b".into(),
                0,
                "x.yaml: not valid UTF-16 in line 2",
            ),
        ];
        for (name, contents, objects, expected) in cases {
            let read = Documents::parse(name, &contents);
            let problems: Vec<_> = read.problems.iter().map(Diagnostic::to_string).collect();
            assert_eq!(
                (read.objects.len(), problems.len()),
                (objects, 1),
                "{expected}"
            );
            assert!(problems[0].starts_with(expected), "{problems:?}");
        }
    }

    #[test]
    fn yaml_1_1_scalars_take_the_type_of_their_field() {
        let pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: n, labels: {a: yes, b: 1_0}}\n\
                   spec: {hostNetwork: yes, hostPID: Off, priority: 1_000, activeDeadlineSeconds: 8.0, containers: []}";
        let read = Documents::parse("x.yaml", pod.as_bytes());
        let expected = serde_json::json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "n", "labels": {"a": "yes", "b": "1_0"}},
            "spec": {"hostNetwork": true, "hostPID": false, "priority": 1000, "activeDeadlineSeconds": 8, "containers": []},
        });
        assert_eq!(read.objects[0].value, expected);
    }

    #[test]
    fn a_missing_field_falls_back_to_the_line_of_its_parent() {
        let service = "apiVersion: v1\nkind: Service\nmetadata: {name: s}\nspec:\n  ports:\n  - port: 1\n  - port: x\n";
        let read = Documents::parse("x.yaml", format!("{A}---\n{service}").as_bytes());
        let service = &read.objects[1];
        assert_eq!(service.line(""), Some(6));
        assert_eq!(service.line("spec.ports[0].name"), Some(11));
        let (object, problems) = service.object();
        assert_eq!(object, None);
        let problem = problems[0].to_string();
        assert!(
            problem.starts_with("x.yaml:12: Service default/s: spec.ports[1].port"),
            "{problem}"
        );
    }
}
