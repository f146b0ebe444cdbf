// SPDX-License-Identifier: Apache-2.0
//! Validates the documents that a user applies, before anything is stored. Produces the objects with their keys, and
//! notes.
//!
//! An error in any object rejects all of them. It names the file, line, object and field.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use cluster::k8s_openapi::ByteString;
use cluster::k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use cluster::k8s_openapi::api::core::v1::Secret;
use cluster::k8s_openapi::api::networking::v1::NetworkPolicy;
use cluster::{Diagnostic, Document, Documents, Severity};
use serde_json::{Value, json};

use super::key::{Key, StoredKind};

/// Validated objects, in input order.
#[derive(Debug, Default)]
pub struct Input {
    pub objects: Vec<(Key, Value)>,
    /// Warnings about objects that were skipped or will not have the expected effect.
    pub notes: Vec<String>,
}

impl Input {
    /// Checks the text of one file.
    pub fn parse(name: &str, text: &str) -> Result<Self> {
        Self::check(Documents::parse(name, text.as_bytes()), None)
    }

    /// Validates parsed documents. `namespace` is the default for objects without one.
    pub fn check(documents: Documents, namespace: Option<&str>) -> Result<Self> {
        let mut checker = Checker::default();
        checker
            .errors
            .extend(documents.problems.iter().map(Diagnostic::to_string));
        for document in documents.objects {
            checker.add(document, namespace);
        }
        ensure!(
            checker.errors.is_empty(),
            "nothing was applied:\n  {}",
            checker.errors.join("\n  ")
        );
        Ok(checker.input)
    }
}

/// The keys of the objects that the lab would store. Their contents are not validated.
pub fn keys(documents: &Documents, namespace: Option<&str>) -> Result<Vec<Key>> {
    let errors: Vec<String> = documents
        .problems
        .iter()
        .map(Diagnostic::to_string)
        .collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n  "));
    let keys = documents
        .objects
        .iter()
        .filter_map(|document| key_of(document, namespace));
    keys.collect()
}

/// None for a kind that the lab does not store.
fn key_of(document: &Document, namespace_flag: Option<&str>) -> Option<Result<Key>> {
    let key = Key::checked(
        StoredKind::from_document(document)?,
        document.namespace(),
        document.name(),
        namespace_flag,
    );
    Some(key.map_err(|error| error.context(location(document, "metadata.name"))))
}

fn location(document: &Document, field: &str) -> String {
    match document.line(field) {
        Some(line) => format!("{}:{line}", document.file.display()),
        None => document.file.display().to_string(),
    }
}

#[derive(Default)]
struct Checker {
    input: Input,
    errors: Vec<String>,
    /// Where each object was last defined.
    files: BTreeMap<Key, PathBuf>,
}

impl Checker {
    fn add(&mut self, mut document: Document, namespace: Option<&str>) {
        let key = match key_of(&document, namespace) {
            Some(Ok(key)) => key,
            Some(Err(error)) => return self.errors.push(format!("{error:#}")),
            None => return self.skip(&document),
        };
        // Keep a namespace that is not a string, so that validation reports it.
        if let Some(metadata) = document.value["metadata"].as_object_mut()
            && metadata.get("namespace").is_none_or(Value::is_string)
        {
            match &key.namespace {
                Some(namespace) => metadata.insert("namespace".into(), json!(namespace)),
                None => metadata.remove("namespace"),
            };
        }
        self.validate(&document, &key);
        let at = location(&document, "");
        match self.files.insert(key.clone(), document.file.clone()) {
            Some(file) if file == document.file => self
                .errors
                .push(format!("{at}: {key}: is defined twice in this file")),
            Some(file) => {
                self.input.notes.push(format!(
                    "{at}: {key} replaces the one in {}",
                    file.display()
                ));
                self.input.objects.retain(|(earlier, _)| *earlier != key);
            }
            None => {}
        }
        if key.kind.is_unsupported() {
            self.input.notes.push(format!(
                "{at}: {key} has no effect: the mesh does not support this kind"
            ));
        } else if key.kind.name == "NetworkPolicy" {
            self.input.notes.push(format!(
                "{at}: {key} is enforced only with `--ipam`, or by the mesh after the tour"
            ));
        } else if key.kind.name == "Secret" {
            encode_string_data(&mut document.value);
        }
        self.input.objects.push((key, document.value));
    }

    /// Skips an object of a kind that the lab does not store, unless its kind or group looks mistyped.
    fn skip(&mut self, document: &Document) {
        if let Some(intended) = StoredKind::intended_by(document) {
            let (at, version) = (location(document, "kind"), intended.api_version());
            let expected = format!("`apiVersion: {version}` and `kind: {}`", intended.name);
            return self.errors.push(format!(
                "{at}: {} {}: expected {expected}",
                document.kind(),
                document.name()
            ));
        }
        let (_, problems) = document.object();
        let errors = problems
            .iter()
            .filter(|problem| problem.severity == Severity::Error);
        self.errors.extend(errors.map(Diagnostic::to_string));
        self.input.notes.push(format!(
            "{}: {} {} skipped: the lab does not use this kind of {}",
            location(document, ""),
            document.kind(),
            document.name(),
            document.text("/apiVersion"),
        ));
    }

    fn validate(&mut self, document: &Document, key: &Key) {
        let problems = match key.kind.name {
            "Secret" => document.check::<Secret>(),
            "StatefulSet" => document.check::<StatefulSet>(),
            "DaemonSet" => document.check::<DaemonSet>(),
            "NetworkPolicy" => document.check::<NetworkPolicy>(),
            _ => Vec::new(),
        };
        let is_checked = !problems.is_empty() || key.kind.mesh_kind().is_none();
        self.errors.extend(problems.into_iter().map(|problem| {
            let field = problem.field.unwrap_or_default();
            let separator = if field.is_empty() { "" } else { ": " };
            format!(
                "{}: {key}{separator}{field}: {}",
                location(document, &field),
                problem.reason
            )
        }));
        if is_checked {
            return;
        }
        let (object, problems) = document.object();
        let errors = problems
            .iter()
            .filter(|problem| problem.severity != Severity::Info);
        self.errors.extend(errors.map(Diagnostic::to_string));
        // The control plane accepts these and fails closed, as it would in a cluster.
        for defect in object.iter().flat_map(|object| object.defects()) {
            let at = location(document, &defect.field);
            self.input
                .notes
                .push(format!("{at}: {key}: {}: {}", defect.field, defect.reason));
        }
    }
}

/// Moves a Secret's `stringData` into `data`, as an API server does.
fn encode_string_data(secret: &mut Value) {
    let Some(Value::Object(texts)) = secret
        .as_object_mut()
        .and_then(|fields| fields.remove("stringData"))
    else {
        return;
    };
    for (name, text) in texts {
        secret["data"][name] = json!(ByteString(text.as_str().unwrap_or_default().into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "apiVersion: v1\nkind: Secret\nmetadata: {name: s}\nstringData: {a: hi}\n";

    fn check(text: &str, namespace: Option<&str>) -> Result<Input> {
        Input::check(Documents::parse("x.yaml", text.as_bytes()), namespace)
    }

    #[test]
    fn unknown_kinds_are_skipped_with_a_note_and_the_namespace_is_defaulted() {
        let text = format!(
            "{SECRET}---\napiVersion: batch/v1\nkind: Job\nmetadata: {{name: j}}\n---\n\
             apiVersion: v1\nkind: Namespace\nmetadata: {{name: shop, namespace: any}}\n---\n\
             apiVersion: networking.istio.io/v1\nkind: Sidecar\nmetadata: {{name: c}}\n"
        );
        let input = check(&text, Some("shop")).unwrap();
        let keys: Vec<_> = input
            .objects
            .iter()
            .map(|(key, _)| key.to_string())
            .collect();
        assert_eq!(keys, ["Secret shop/s", "Namespace shop", "Sidecar shop/c"]);
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s", "namespace": "shop"}, "data": {"a": "aGk="}});
        assert_eq!(input.objects[0].1, secret);
        assert_eq!(
            input.notes,
            [
                "x.yaml:6: Job j skipped: the lab does not use this kind of batch/v1",
                "x.yaml:14: Sidecar shop/c has no effect: the mesh does not support this kind",
            ]
        );
    }

    #[test]
    fn one_error_rejects_all_objects_and_names_its_location() {
        for (text, expected) in [
            (
                "apiVersion: v1\nkind: Pod\nmetadata: {name: p}\nspec: {containers: 7}",
                "x.yaml:9: Pod shop/p: spec.containers",
            ),
            (
                "apiVersion: apps/v1\nkind: StatefulSet\nmetadata: {name: d}\nspec: {replicas: two}",
                "x.yaml:9: StatefulSet shop/d: spec.replicas",
            ),
            (
                "apiVersion: apps/v1\nkind: DaemonSet\nmetadata: {name: d}\nsepc: {}",
                "x.yaml:9: DaemonSet shop/d: sepc: unknown field",
            ),
            (
                "apiVersion: v1\nkind: Secret\nmetadata: {name: ../a}",
                "x.yaml:8: Secret: metadata.name",
            ),
            (
                "apiVersion: v1\nkind: Secret\nmetadata: {name: a, namespace: b}",
                "is not in the namespace",
            ),
            (
                "apiVersion: security.istio.io/v1\nkind: AuthorisationPolicy\nmetadata: {name: a}",
                "x.yaml:7: kind",
            ),
            (
                "apiVersion: v1\nkind: deployment\nmetadata: {name: a}",
                "x.yaml:7: deployment a: expected `apiVersion: apps/v1` and `kind: Deployment`",
            ),
            (SECRET, "x.yaml:6: Secret shop/s: is defined twice"),
        ] {
            let error = check(&format!("{SECRET}---\n{text}"), Some("shop"))
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }
}
