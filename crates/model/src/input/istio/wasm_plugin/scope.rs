// SPDX-License-Identifier: Apache-2.0
//! What a plugin applies to. After a mistake, that is at least what its author may have intended.

use kinds::{Defect, Loss};
use serde_json::Value;

use super::{Source, UNKNOWN_FIELD};
use crate::input::istio::defects::DefectReport;
use crate::input::istio::selector::{WorkloadScope, gateway_scope};
use crate::input::istio::target_refs::{
    Target, TargetRefs, add_invalid_targets, parse_targets, targets_may_be_lost,
};
use crate::object::{Problem, namespace_of};

/// The objects that a plugin attaches to, and the gateways that it selects as workloads.
pub(super) struct PluginScope {
    pub(super) targets: Vec<Target>,
    pub(super) gateways: Option<WorkloadScope>,
}

impl Source<'_> {
    pub(super) fn references(&self) -> TargetRefs<'_> {
        (self.target_ref, &self.spec.target_refs)
    }

    /// The unknown and misplaced keys, the empty values, and the invalid labels and targets.
    pub(super) fn mistakes(&self) -> DefectReport {
        let spec = self.spec;
        // A placeholder keeps its readable fields, so an unreadable one hides only itself.
        let is_readable = |defect: &&Defect| defect.loss != Loss::Spec;
        let defects: Vec<_> = self.defects.iter().filter(is_readable).cloned().collect();
        let mut mistakes = DefectReport::new(self.metadata, &defects);

        let mut mappings = vec![("spec".to_owned(), &spec.unknown_fields)];
        let wasm = spec.wasm.iter();
        mappings.extend(wasm.map(|wasm| (self.wasm_path.to_owned(), &wasm.unknown_fields)));
        for (index, selector) in spec.r#match.iter().enumerate() {
            mappings.push((format!("spec.match[{index}]"), &selector.unknown_fields));
        }
        for (path, fields) in mappings {
            for (key, value) in fields {
                mistakes.add(Problem::new(format!("{path}.{key}"), UNKNOWN_FIELD), value);
            }
        }

        mistakes.add_selector(spec.selector.as_ref());
        let labels = spec
            .selector
            .iter()
            .flat_map(|selector| &selector.match_labels);
        for (key, _) in labels.filter(|(key, value)| is_misplaced_field(key, value)) {
            let field = format!("spec.selector.matchLabels.{key}");
            mistakes.add_invalid(field, "looks like a misplaced field of the plugin");
        }
        add_invalid_targets(
            self.references(),
            namespace_of(self.metadata),
            &mut mistakes,
        );
        mistakes
    }

    /// Adds the targets that are valid but have no effect to `problems`.
    pub(super) fn scope(
        &self,
        mistakes: &DefectReport,
        root_namespace: &str,
        problems: &mut Vec<Problem>,
    ) -> PluginScope {
        let namespace = namespace_of(self.metadata);
        let mut selector = self.spec.selector.clone();
        if let Some(selector) = &mut selector {
            let labels = &mut selector.match_labels;
            labels.retain(|key, value| !is_misplaced_field(key, value));
        }

        let mut targets = parse_targets(self.references(), namespace, root_namespace, problems);
        let causes = mistakes.causes();
        problems.retain(|problem| causes.iter().all(|cause| cause.field != problem.field));
        if self.is_lost("spec.targetRef")
            || self.is_in_vm_config("targetRef")
            || mistakes.is_serious() && targets_may_be_lost(&targets, selector.as_ref(), mistakes)
        {
            targets.push(Target::namespace(namespace));
        }

        let gateways = if self.is_lost("spec.selector") {
            Some(WorkloadScope::All)
        } else {
            gateway_scope(selector.as_ref(), self.references())
        };
        PluginScope { targets, gateways }
    }

    /// Whether a key that starts with `prefix` is indented so far that it is in `vmConfig`.
    pub(super) fn is_in_vm_config(&self, prefix: &str) -> bool {
        let wasm = self.spec.wasm.as_ref();
        let config = wasm.and_then(|wasm| wasm.vm_config.as_ref());
        config.is_some_and(|config| has_key(config, prefix))
    }
}

fn has_key(value: &Value, prefix: &str) -> bool {
    match value {
        Value::Object(fields) => fields
            .iter()
            .any(|(key, value)| key.starts_with(prefix) || has_key(value, prefix)),
        Value::Array(items) => items.iter().any(|item| has_key(item, prefix)),
        _ => false,
    }
}

/// Whether a selector's label is a field of the plugin that is indented too far. It would match no gateway.
fn is_misplaced_field(key: &str, value: &str) -> bool {
    match key {
        "url" => value.contains([':', '/']),
        "type" => matches!(value, "HTTP" | "NETWORK"),
        "phase" => matches!(value, "AUTHN" | "AUTHZ" | "STATS"),
        "failStrategy" | "imagePullPolicy" | "imagePullSecret" | "pluginName" => true,
        _ => false,
    }
}
