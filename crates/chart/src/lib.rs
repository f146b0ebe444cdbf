// SPDX-License-Identifier: Apache-2.0
//! Renders `deploy/chart` as Helm does, so that `ambient install` needs no Helm. Pure.
//!
//! `values` merges what the user gives, `schema` validates it, and `functions` has those of Helm's template functions
//! that the chart uses. The lab's test `render` compares the results with Helm's. The test in `plain_manifests` renders
//! the resources of `deploy/base` and of the kustomize components.

mod functions;
#[cfg(test)]
mod plain_manifests;
mod schema;
mod values;

use std::sync::{Arc, OnceLock};

use gotmpl::{Template, TemplateError};
use serde::Deserialize;
use serde_json::{Value, json};

use self::functions::{from_json, text};
pub use self::values::{Typing, Values};

include!(concat!(env!("OUT_DIR"), "/embedded.rs"));

/// The name of the release.
pub const RELEASE: &str = "culvert";
/// The only namespace that the chart supports.
pub const NAMESPACE: &str = "istio-system";
/// The manifest of that namespace, which is not part of the chart.
pub const NAMESPACE_MANIFEST: &str = include_str!("../../../deploy/base/namespace.yaml");
/// The default registry. Only the programs of a release have one.
pub const REGISTRY: Option<&str> = option_env!("CULVERT_REGISTRY");
/// The default tag of the images.
pub const VERSION: &str = match option_env!("CULVERT_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

/// Why the chart cannot be rendered.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A values file or an assignment cannot be read.
    #[error("{0}")]
    Syntax(String),
    /// The schema refuses these values.
    #[error("{}", .0.join("\n"))]
    InvalidValues(Vec<String>),
    /// A template has refused a combination of values, or a lookup has failed.
    #[error("{0}")]
    Template(String),
}

impl From<TemplateError> for Error {
    fn from(error: TemplateError) -> Self {
        match error {
            TemplateError::Exec(message) => Self::Template(message),
            other => Self::Template(other.to_string()),
        }
    }
}

/// The object that a template asks for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Query {
    pub api_version: String,
    pub kind: String,
    /// Empty for a cluster-scoped kind.
    pub namespace: String,
    pub name: String,
}

/// Reads an object of the cluster. It may be asked for the same one many times.
pub type Lookup = Box<dyn Fn(Query) -> Result<Option<Value>, String> + Send + Sync>;

/// What the templates know of the cluster.
pub struct Target {
    pub kubernetes_version: String,
    pub is_upgrade: bool,
    pub lookup: Lookup,
}

impl Target {
    /// An empty cluster, as for `helm template`.
    pub fn offline() -> Self {
        Self {
            kubernetes_version: String::new(),
            is_upgrade: false,
            lookup: Box::new(|_| Ok(None)),
        }
    }
}

/// The output of one template.
#[derive(Debug)]
pub struct Manifest {
    /// The path below `templates/`.
    pub template: &'static str,
    pub yaml: String,
}

/// Some of what the chart derives from its values.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// Of the names, in an install beside Istio.
    pub suffix: String,
    /// Whether the DaemonSets run only on labelled nodes.
    pub labelled_nodes: bool,
    pub openshift: bool,
    /// Whether the mesh does, inside its tunnels.
    pub enforces_network_policy: bool,
    pub network: Option<String>,
}

/// The chart with one set of values.
#[derive(Debug)]
pub struct Rendered {
    pub manifests: Vec<Manifest>,
    pub settings: Settings,
    /// One for each value that has no effect.
    pub warnings: Vec<String>,
}

/// The manifests of the Gateway API. Only the programs of a release have any.
pub fn gateway_api() -> impl Iterator<Item = &'static str> {
    GATEWAY_API.iter().map(|(_, yaml)| *yaml)
}

/// The documents of a manifest or a values file, without the empty ones.
///
/// # Errors
/// It is not YAML.
pub fn documents(yaml: &str) -> Result<Vec<Value>, Error> {
    // Helm and kubectl read YAML 1.1, in which a file mode such as `0440` is octal.
    let options = serde_saphyr::options! { legacy_octal_numbers: true };
    let documents: Vec<Value> =
        serde_saphyr::from_multiple_with_options(yaml, options).map_err(|error| {
            Error::Syntax(error.render_with_formatter(&serde_saphyr::UserMessageFormatter))
        })?;
    Ok(documents
        .into_iter()
        .filter(|document| !document.is_null())
        .collect())
}

/// Renders all templates with the default values and these.
///
/// # Errors
/// The values are invalid, or a lookup fails.
pub fn render(values: &Values, target: Target) -> Result<Rendered, Error> {
    let mut values = values.with_defaults()?;
    schema::validate(&values)?;
    if values["image"]["registry"] == ""
        && let Some(registry) = REGISTRY
    {
        values["image"]["registry"] = registry.into();
    }
    let context = from_json(&json!({
        "Values": values,
        "Chart": {"AppVersion": VERSION},
        "Release": {"Name": RELEASE, "Namespace": NAMESPACE, "IsUpgrade": target.is_upgrade},
        "Capabilities": {"KubeVersion": {"Version": target.kubernetes_version}, "APIVersions": []},
    }));

    let shared = Arc::new(OnceLock::new());
    let engine = engine(&shared, target.lookup)?;
    let engine = shared.get_or_init(|| engine);
    let run = |name| engine.execute_template_to_string(name, &context);

    let settings = serde_json::from_str(&run("culvert.settings")?)
        .map_err(|error| Error::Template(error.to_string()))?;
    let warnings = run("culvert.warnings")?
        .lines()
        .filter_map(|line| line.strip_prefix("WARNING: "))
        .map(str::to_owned)
        .collect();
    let mut manifests = Vec::new();
    for (template, _) in TEMPLATES.iter().filter(|(name, _)| !name.starts_with('_')) {
        manifests.push(Manifest {
            template,
            yaml: run(template)?,
        });
    }
    Ok(Rendered {
        manifests,
        settings,
        warnings,
    })
}

/// `shared` must get the result, because `include` calls back into it.
fn engine(shared: &Arc<OnceLock<Template>>, lookup: Lookup) -> Result<Template, TemplateError> {
    let shared = Arc::downgrade(shared);
    let mut engine = functions::register(Template::new(RELEASE))
        .func("include", move |arguments| {
            let shared = shared.upgrade();
            let (Some(engine), [name, context]) =
                (shared.as_deref().and_then(OnceLock::get), arguments)
            else {
                return Err(TemplateError::Exec(
                    "include needs a name and a context".to_owned(),
                ));
            };
            Ok(gotmpl::Value::String(
                engine
                    .execute_template_to_string(&text(name), context)?
                    .into(),
            ))
        })
        .func("lookup", move |arguments| {
            let [api_version, kind, namespace, name] =
                [0, 1, 2, 3].map(|index| arguments.get(index).map(text).unwrap_or_default());
            let found = lookup(Query {
                api_version,
                kind,
                namespace,
                name,
            })
            .map_err(TemplateError::Exec)?;
            Ok(from_json(&found.unwrap_or_else(|| json!({}))))
        });

    for (name, source) in TEMPLATES {
        engine = if name.starts_with('_') {
            engine.parse(source)?
        } else {
            engine.parse(&format!("{{{{ define {name:?} }}}}{source}{{{{ end }}}}"))?
        };
    }
    Ok(engine)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_mode_is_octal() {
        assert_eq!(super::documents("mode: 0440").unwrap()[0]["mode"], 288);
    }

    #[test]
    fn the_chart_has_the_version_of_the_package() {
        let chart = super::documents(include_str!("../../../deploy/chart/Chart.yaml")).unwrap();
        for key in ["version", "appVersion"] {
            assert_eq!(chart[0][key], env!("CARGO_PKG_VERSION"), "{key}");
        }
    }

    #[test]
    fn no_template_relies_on_a_change_in_place() {
        for (name, source) in super::TEMPLATES {
            assert!(
                !source.contains("$_ :="),
                "{name}: assign the result to the variable"
            );
        }
    }
}
