// SPDX-License-Identifier: Apache-2.0
//! Generates the Helm templates of `deploy/chart` from the files of `deploy/base` and the components. Each file is copied with its
//! comments, and the lines that chart values control are replaced. A line to replace that is missing or occurs twice is
//! an error.

mod control_plane;
mod daemon_sets;
mod ipam;
mod pod;

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};

use self::control_plane::ISTIOD;
use self::daemon_sets::{AGENT, ZTUNNEL};
use super::BASE;

/// The directory of the chart's templates.
const TEMPLATES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart/templates");
/// Templates that are not generated from the base.
const HANDWRITTEN: [&str; 9] = [
    "NOTES.txt",
    "_cilium.tpl",
    "_ipam.tpl",
    "_settings.tpl",
    "azure-secret.yaml",
    "gateway-classes.yaml",
    "namespace.yaml",
    "openshift.yaml",
    "pod-monitors.yaml",
];
const BLESS_COMMAND: &str = "BLESS=1 cargo test -p e2e --lib chart";

/// A base file and the substitutions that turn it into a template.
struct Template {
    file: &'static str,
    /// Each line occurs once. `LINE` in its replacement is the line itself.
    lines: &'static [(&'static str, &'static str)],
    /// Text that is replaced wherever it occurs, after `lines`. It must occur.
    everywhere: &'static [(&'static str, &'static str)],
    /// The prefix and suffix of the whole file.
    wrapper: (&'static str, &'static str),
}

/// Istio does not install these, so the chart always does.
const OWN_CRDS: &str = "crds-gateway.yaml";
const NO_WRAPPER: (&str, &str) = ("", "");

const TEMPLATED: [Template; 10] = [
    Template {
        file: "admission.yaml",
        lines: &[],
        everywhere: &[],
        wrapper: NO_WRAPPER,
    },
    Template {
        file: "crds.yaml",
        lines: &[],
        everywhere: &[],
        wrapper: CRD_WRAPPER,
    },
    Template {
        file: "crds-traffic.yaml",
        lines: &[],
        everywhere: &[],
        wrapper: CRD_WRAPPER,
    },
    Template {
        file: OWN_CRDS,
        lines: &[],
        everywhere: &[],
        wrapper: NO_WRAPPER,
    },
    Template {
        file: "quota.yaml",
        lines: &[],
        everywhere: &[],
        wrapper: NO_WRAPPER,
    },
    ISTIOD,
    AGENT,
    ZTUNNEL,
    MULTI_CLUSTER,
    LINKERD,
];

/// Generated from the kustomize component.
const MULTI_CLUSTER: Template = Template {
    file: "multi-cluster.yaml",
    lines: &[],
    everywhere: &[
        ("-istio-system", "-istio-system{{ $suffix }}"),
        ("-service-account", "-service-account{{ $suffix }}"),
        ("-remote-secrets", "-remote-secrets{{ $suffix }}"),
        ("name: istiod,", "name: istiod{{ $suffix }},"),
    ],
    wrapper: ("{{- if $settings.multiCluster }}\n", "{{- end }}\n"),
};

/// Generated from the kustomize component.
const LINKERD: Template = Template {
    file: "linkerd.yaml",
    lines: &[],
    everywhere: &[
        ("name: istiod,", "name: istiod{{ $suffix }},"),
        (
            "namespace: linkerd\n",
            "namespace: {{ $settings.linkerd.namespace | default \"linkerd\" | quote }}\n",
        ),
        (
            "selector: {app: istiod}",
            "selector: {app: istiod{{ if $suffix }}, istio.io/rev: culvert{{ end }}}",
        ),
        (
            "matchLabels: {app: istiod}",
            "matchLabels: {app: istiod{{ if $suffix }}, istio.io/rev: culvert{{ end }}}",
        ),
    ],
    wrapper: ("{{- if $settings.linkerd }}\n", "{{- end }}\n"),
};

/// Defines the variables of a template that uses them.
const SETTINGS: &str = r#"{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
"#;

const TOLERATIONS: &str = "      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}";

const PULL_SECRETS: (&str, &str) = (
    "      containers:",
    "      {{- with $settings.pullSecrets }}
      imagePullSecrets:
      {{- range . }}
      - {name: {{ quote . }}}
      {{- end }}
      {{- end }}
LINE",
);

const CLUSTER_DOMAIN: (&str, &str) = (
    "        - {name: LOG_FORMAT, value: json}",
    "LINE
        {{- with $settings.clusterDomain }}
        - {name: CLUSTER_DOMAIN, value: {{ quote . }}}
        {{- end }}",
);

const SELINUX: (&str, &str) = (
    "          privileged: false",
    "LINE
          {{- with $settings.seLinuxOptions }}
          seLinuxOptions: {{ toJson . }}
          {{- end }}",
);

const PULL_POLICY: &str = "
        {{- with $settings.pullPolicy }}
        imagePullPolicy: {{ quote . }}
        {{- end }}";

/// CRDs are templates because Helm never upgrades the `crds` directory, so a kind added by a later version would be
/// missing. They still survive an uninstall, since deleting a CRD deletes all policies of its kind.
const CRD_WRAPPER: (&str, &str) = ("{{- if and .Values.crds (not $suffix) }}\n", "{{- end }}\n");
const METADATA: &str = "\nmetadata:\n";
/// The annotation that the chart's CRDs have in addition to the base's.
const KEEP_ANNOTATION: (&str, &str) = ("helm.sh/resource-policy", "keep");

const RUST_LOG_LINE: &str = "        - {name: RUST_LOG, value: info}";

/// Generates the path and text of each template.
///
/// # Errors
/// A base file lacks a line or text that is to be replaced.
fn templates() -> Result<Vec<(PathBuf, String)>> {
    TEMPLATED
        .iter()
        .chain(&ipam::TEMPLATES)
        .map(|template| {
            let base = PathBuf::from(BASE).with_file_name(template.source());
            let text =
                std::fs::read_to_string(&base).with_context(|| base.display().to_string())?;
            let generated = template
                .render(&text)
                .with_context(|| base.display().to_string())?;
            Ok((PathBuf::from(TEMPLATES).join(template.file), generated))
        })
        .collect()
}

impl Template {
    /// The file's path in `deploy`.
    fn source(&self) -> String {
        match self.file {
            file if file == MULTI_CLUSTER.file => "multi-cluster/rbac.yaml".to_owned(),
            file if file == LINKERD.file => "linkerd/resources.yaml".to_owned(),
            file if file.starts_with("ipam/") => file.to_owned(),
            file => format!("base/{file}"),
        }
    }

    /// The expression for the values of the file's Deployment or DaemonSet.
    fn workload_values(&self) -> &'static str {
        match self.file {
            file if file == ISTIOD.file => ".Values.istiod",
            file if file == AGENT.file => ".Values.cni",
            file if file == ZTUNNEL.file => ".Values.ztunnel",
            _ => "$workload",
        }
    }

    fn render(&self, base: &str) -> Result<String> {
        ensure!(
            !base.contains("{{"),
            "Helm would parse {{{{ as a template action"
        );
        let mut text = pod::add_settings(base, self.workload_values());
        for (line, replacement) in self.lines {
            let replacement = expand_values(&expand_image(replacement)).replace("LINE", line);
            let line = format!("\n{}\n", expand_version(line));
            let count = text.matches(&line).count();
            ensure!(
                count == 1,
                "the line `{}` occurs {count} times; e2e/src/manifests/deploy/chart expects it once",
                line.trim()
            );
            text = text.replace(&line, &format!("\n{replacement}\n"));
        }
        for (part, replacement) in self.everywhere {
            ensure!(
                text.contains(part),
                "{part:?} is missing; e2e/src/manifests/deploy/chart expects it"
            );
            text = text.replace(part, replacement);
        }
        if self.wrapper == CRD_WRAPPER || self.file == OWN_CRDS {
            text = annotate_crds(&text);
        } else if self.file == ipam::CRDS {
            text = ipam::guard_crds(&text);
        }
        let (before, after) = self.wrapper;
        let uses_settings =
            before.contains("$settings") || before.contains("$suffix") || text.contains("$suffix");
        let settings = if uses_settings { SETTINGS } else { "" };
        Ok(format!(
            "{settings}{before}# Generated from deploy/{}: `{BLESS_COMMAND}` writes this file.\n{text}{after}",
            self.source()
        ))
    }
}

fn annotate_crds(text: &str) -> String {
    let (key, value) = KEEP_ANNOTATION;
    text.replace(
        METADATA,
        &format!("{METADATA}  annotations: {{{key}: {value}}}\n"),
    )
}

fn expand_version(line: &str) -> String {
    line.replace("VERSION", env!("CARGO_PKG_VERSION"))
}

/// Expands `IMAGE(name)` to that image, with the registry and tag from the values.
fn expand_image(line: &str) -> String {
    let Some((before, rest)) = line.split_once("IMAGE(") else {
        return line.to_owned();
    };
    let (name, after) = rest.split_once(')').unwrap_or((rest, ""));
    let after = match before.trim() {
        "image:" => PULL_POLICY,
        _ => after,
    };
    format!(r#"{before}{{{{ include "culvert.image" (list $ "{name}") | quote }}}}{after}"#)
}

/// Expands `RESOURCES(name)` to the requests and limits under that values key, and `VARIABLES(name)` to the log level
/// and `env`.
fn expand_values(line: &str) -> String {
    let Some((call, name)) = line.strip_suffix(')').and_then(|call| call.split_once('(')) else {
        return line.to_owned();
    };
    let template = match call {
        "RESOURCES" => {
            "          requests: {{ toJson .Values.NAME.requests }}
          {{- with .Values.NAME.limits }}
          limits: {{ toJson . }}
          {{- end }}"
        }
        // Helm reads a number in a values file as a float, which `toString` would print with an exponent.
        "VARIABLES" => {
            r#"        - {name: RUST_LOG, value: {{ .Values.logLevel | quote }}}
        {{- range $name, $value := .Values.NAME.env }}
        - {name: {{ quote $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | toJson }}}
        {{- end }}"#
        }
        _ => return line.to_owned(),
    };
    template.replace("NAME", name)
}

#[cfg(test)]
mod tests {
    use super::super::{FILES, files};
    use super::*;

    #[test]
    fn templates_are_up_to_date() {
        let generated = templates().unwrap();
        if std::env::vars().any(|(name, _)| name == "BLESS") {
            for (path, text) in &generated {
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            }
        }
        for (path, text) in &generated {
            let on_disk = std::fs::read_to_string(path).unwrap_or_default();
            assert!(
                on_disk == *text,
                "{} is stale: {BLESS_COMMAND}",
                path.display()
            );
        }
        let mut expected: Vec<String> = HANDWRITTEN.map(str::to_owned).to_vec();
        expected.push("ipam".to_owned());
        expected.extend(TEMPLATED.iter().map(|template| template.file.to_owned()));
        let mut actual: Vec<String> = std::fs::read_dir(TEMPLATES)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        expected.sort_unstable();
        actual.sort_unstable();
        assert_eq!(actual, expected);
    }

    #[test]
    fn every_base_file_has_a_generated_or_handwritten_template() {
        let mut in_chart: Vec<&str> = TEMPLATED.iter().map(|template| template.file).collect();
        in_chart.extend(HANDWRITTEN);
        for (name, _) in files().unwrap() {
            assert!(in_chart.contains(&name.as_str()), "{name}");
        }
        assert!(FILES.len() >= TEMPLATED.len());
    }

    #[test]
    fn chart_version_matches_the_package_version() {
        let path = PathBuf::from(TEMPLATES).join("../Chart.yaml");
        let text = std::fs::read_to_string(path).unwrap();
        let chart = crate::manifests::documents(&text).unwrap().remove(0);
        for key in ["version", "appVersion"] {
            assert_eq!(chart[key], env!("CARGO_PKG_VERSION"), "{key}");
        }
    }

    #[test]
    fn missing_line_duplicate_line_and_helm_syntax_are_reported() {
        let template = Template {
            file: "a.yaml",
            lines: &[("  replicas: 2", "  replicas: {{ 2 }}")],
            everywhere: &[],
            wrapper: NO_WRAPPER,
        };
        for (base, part) in [
            ("spec:\n", "`replicas: 2` occurs 0 times"),
            ("a:\n  replicas: 2\nb:\n  replicas: 2\n", "2 times"),
            ("a: '{{'\n  replicas: 2\n", "{{ as a template action"),
        ] {
            let error = template.render(base).expect_err(base).to_string();
            assert!(error.contains(part), "{error}");
        }
        let generated = template.render("a:\n  replicas: 2\n").unwrap();
        assert!(
            generated.ends_with("a:\n  replicas: {{ 2 }}\n"),
            "{generated}"
        );
    }
}
