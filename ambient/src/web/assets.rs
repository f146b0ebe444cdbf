// SPDX-License-Identifier: Apache-2.0
//! The files of `ambient/web`, compiled in.

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../web/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "index.html",
    "style.css",
    "icon.svg",
    "age.js",
    "app.js",
    "charts.js",
    "checks.js",
    "client.js",
    "denials.js",
    "dom.js",
    "explain.js",
    "format.js",
    "graph-canvas.js",
    "graph-details.js",
    "graph-layout.js",
    "graph-model.js",
    "graph-page.js",
    "graph-shapes.js",
    "live.js",
    "location.js",
    "namespaces.js",
    "page.js",
    "table.js",
    "traffic.js",
    "workload.js",
    "vendor/dagre.esm.js",
    "vendor/dagre.esm.js.LEGAL.txt",
];

/// The content type and content of the file at a URL path.
pub(super) fn get(path: &str) -> Option<(&'static str, &'static str)> {
    let wanted = match path.strip_prefix('/')? {
        "" => "index.html",
        name => name,
    };
    let (name, content) = FILES.iter().find(|(name, _)| *name == wanted)?;
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    Some((content_type, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_script_is_served() {
        let imports = FILES.iter().flat_map(|(_, content)| {
            let after = content.split(" from \"./").skip(1);
            after.filter_map(|rest| rest.split('"').next())
        });
        let imports: Vec<&str> = imports.filter(|name| name.ends_with(".js")).collect();
        assert!(imports.contains(&"dom.js"), "{imports:?}");
        for name in imports {
            assert!(get(&format!("/{name}")).is_some(), "{name} is not in FILES");
        }
    }

    #[test]
    fn only_listed_files_are_served() {
        assert_eq!(get("/").unwrap().0, "text/html; charset=utf-8");
        for path in ["/package.json", "/../Cargo.toml", "//app.js", "app.js"] {
            assert_eq!(get(path), None, "{path}");
        }
    }
}
