// SPDX-License-Identifier: Apache-2.0
//! An OCI registry that requires a token, and a file server. Both serve [`minimal`] modules of any name:
//! the image `NAME:TAG`, and the file `/files/NAME`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{Request, Response, Version};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde_json::{Value, json};

use crate::wasm::host::{Body, Host};
use crate::wasm::modules::{minimal, sha256};

pub(crate) const PORT: u16 = 5000;
pub(crate) const PASSWORD: &str = "correct-password";
const TOKEN: &str = "pull-token";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &[u8] = b"{}";

pub(crate) fn start(host: &Host) {
    host.serve(PORT, Version::HTTP_11, |request| async move {
        Ok(respond(&request))
    });
}

/// The manifest of a pull Secret for the registry at `address`.
pub(crate) fn pull_secret(name: &str, address: &str, password: &str) -> String {
    let config = json!({"auths": {address: {"auth": credentials(password)}}});
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/dockerconfigjson",
        "metadata": {"namespace": "plugins", "name": name},
        "stringData": {".dockerconfigjson": config.to_string()},
    });
    secret.to_string()
}

fn credentials(password: &str) -> String {
    STANDARD.encode(format!("user:{password}"))
}

fn respond(request: &Request<Incoming>) -> Response<Body> {
    let header = |name| {
        request
            .headers()
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    };
    let is_user = header("authorization") == format!("Basic {}", credentials(PASSWORD));
    let has_token = header("authorization") == format!("Bearer {TOKEN}");
    let path: Vec<_> = request.uri().path().split('/').skip(1).collect();
    let response = Response::builder();
    let (response, content) = match path[..] {
        ["files", name] => (response, minimal(name)),
        ["token"] if is_user => (response, json!({"token": TOKEN}).to_string().into()),
        ["token"] => (response.status(401), Vec::new()),
        ["v2", ..] if !has_token => {
            let challenge = format!(
                r#"Bearer realm="http://{}/token",service="test""#,
                header("host")
            );
            (
                response.status(401).header("www-authenticate", challenge),
                Vec::new(),
            )
        }
        ["v2", name, "manifests", _] => (
            response.header("content-type", MANIFEST_TYPE),
            manifest(name),
        ),
        ["v2", _, "blobs", blob] if blob == digest(CONFIG) => (response, CONFIG.to_vec()),
        ["v2", name, "blobs", blob] if blob == digest(&layer(name)) => (response, layer(name)),
        _ => (response.status(404), Vec::new()),
    };
    response.body(Full::from(content).boxed()).unwrap()
}

pub(crate) fn manifest(name: &str) -> Vec<u8> {
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": descriptor("application/vnd.oci.image.config.v1+json", CONFIG),
        "layers": [descriptor("application/vnd.oci.image.layer.v1.tar+gzip", &layer(name))],
    });
    manifest.to_string().into()
}

fn descriptor(media_type: &str, blob: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": digest(blob), "size": blob.len()})
}

fn digest(blob: &[u8]) -> String {
    format!("sha256:{}", sha256(blob))
}

/// What `FROM scratch` and `COPY plugin.wasm .` produce.
fn layer(name: &str) -> Vec<u8> {
    let module = minimal(name);
    let mut header = tar::Header::new_gnu();
    header.set_size(module.len() as u64);
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    archive
        .append_data(&mut header, "plugin.wasm", &*module)
        .unwrap();
    archive.into_inner().unwrap().finish().unwrap()
}
