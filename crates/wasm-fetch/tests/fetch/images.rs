// SPDX-License-Identifier: Apache-2.0
//! `oci://`.

use serde_json::{Value, json};
use wasm_fetch::{Credentials, PullPolicy};

use super::*;
use crate::server::{Server, ok, redirect};

const MODULE: &str = "application/vnd.module.wasm.content.layer.v1+wasm";
const CONFIG: &str = "application/vnd.module.wasm.config.v1+json";
const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";

/// `u:pw`
const BASIC: &str = "Basic dTpwdw==";
const TOKEN_TARGET: &str = "/token?scope=repository%3Ateam%2Fm%3Apull&service=s";

fn blob_target(content: &[u8]) -> String {
    format!("/v2/team/m/blobs/sha256:{}", sha256(content))
}

/// Serves a manifest by tag and by digest, and returns the digest.
fn put_manifest(registry: &Server, tag: &str, manifest: &Value) -> String {
    let text = manifest.to_string();
    let digest = sha256(text.as_bytes());
    for name in [tag, &format!("sha256:{digest}")] {
        registry.put(&format!("/v2/team/m/manifests/{name}"), [ok(&*text)]);
    }
    digest
}

fn put_image(registry: &Server, tag: &str, layers: &[(&str, &[u8])]) -> String {
    let layers = layers.iter().map(|(media_type, content)| {
        registry.put(&blob_target(content), [ok(*content)]);
        json!({"mediaType": media_type, "digest": format!("sha256:{}", sha256(content))})
    });
    put_manifest(registry, tag, &json!({"layers": Value::from_iter(layers)}))
}

fn url(registry: &Server, suffix: &str) -> String {
    format!("oci://{}/team/m{suffix}", registry.host)
}

fn insecure() -> Fetcher {
    fetcher_with(|config| config.connector.insecure_hosts = vec!["*".into()])
}

fn with_password(url: &str, password: &str) -> Source {
    let (username, password) = ("u".into(), password.into());
    Source {
        credentials: Some(Credentials::Password { username, password }),
        ..source(url)
    }
}

fn challenge(token_url: &str) -> String {
    let (realm, _) = token_url.split_once('?').unwrap();
    format!("Bearer realm=\"{realm}\",service=\"s\"")
}

#[tokio::test]
async fn artifacts_and_container_images_are_pulled() {
    let (registry, content) = (Server::tls().await, module("a"));
    let base = gzip(&tar(&[("plugin.wasm", &module("base"))]));
    let last = gzip(&tar(&[
        ("runtime-config.json", b"{}"),
        ("app/plugin.wasm", &content),
    ]));
    let images: [&[(&str, &[u8])]; 4] = [
        &[(CONFIG, b"{}"), (MODULE, &content)],
        &[(MODULE, &content), (CONFIG, b"{}")],
        &[(OCI_LAYER, &base), (OCI_LAYER, &last)],
        &[(DOCKER_LAYER, &last)],
    ];
    for layers in images {
        let digest = put_image(&registry, "latest", layers);
        for url in [
            url(&registry, ""),
            url(&registry, "").replace("oci://", ""),
            url(&registry, &format!(":other@sha256:{digest}")),
        ] {
            let fetcher = fetcher_with(|c| c.connector.roots = Some(registry.roots.clone().into()));
            let pulled = fetcher.fetch(&source(&url)).await.unwrap();
            assert_eq!((&*pulled.bytes, &pulled.sha256), (&*content, &digest));
        }
    }
}

#[tokio::test]
async fn only_an_insecure_registry_may_lack_tls_or_a_valid_certificate() {
    for registry in [Server::plain().await, Server::tls().await] {
        put_image(&registry, "v1", &[(MODULE, &module("a"))]);
        let source = source(&url(&registry, ":v1"));
        let strict = bytes(&Fetcher::new(config()), &source).await;
        assert!(matches!(strict, Err(FetchError::Tls { .. })), "{strict:?}");
        assert_eq!(registry.take_requests(), []);
        assert_eq!(bytes(&insecure(), &source).await, Ok(module("a")));
    }
}

#[tokio::test]
async fn sha256_names_the_index_or_the_selected_image() {
    let registry = Server::plain().await;
    let platforms = [
        ("unknown", "unknown"),
        ("linux", "arm64"),
        ("linux", "amd64"),
    ];
    let images = platforms.map(|(_, arch)| put_image(&registry, arch, &[(MODULE, &module(arch))]));
    let entries = platforms.iter().zip(&images).map(|((os, arch), digest)| {
        json!({"digest": format!("sha256:{digest}"), "platform": {"os": os, "architecture": arch}})
    });
    let entries: Vec<_> = entries.collect();
    let index = put_manifest(&registry, "v1", &json!({"manifests": entries}));
    let tagged = url(&registry, ":v1");
    for digest in [&index, &images[2]] {
        let result = bytes(&insecure(), &pinned(&tagged, digest)).await;
        assert_eq!(result, Ok(module("amd64")));
    }
    for digest in [&images[1], &sha256(&module("amd64"))] {
        let result = bytes(&insecure(), &pinned(&tagged, digest)).await;
        assert!(matches!(result, Err(FetchError::Digest { .. })));
    }
    put_manifest(&registry, "v1", &json!({"manifests": entries[..2]}));
    let result = bytes(&insecure(), &source(&tagged)).await;
    assert_eq!(result, Ok(module("arm64")));
}

#[tokio::test]
async fn a_bad_image_fails_with_its_cause() {
    let registry = Server::plain().await;
    let layer = |name: &str, content: &[u8]| gzip(&tar(&[(name, content)]));
    let image = |tag, layer: &[u8]| put_image(&registry, tag, &[(OCI_LAYER, layer)]);
    image("unnamed", &layer("other.wasm", &module("a")));
    image("text", &layer("plugin.wasm", b"hush"));
    image("large", &layer("plugin.wasm", &module_of_size(LIMIT + 1)));
    image("padded", &layer("padding", &vec![0; 2 << 20]));
    image("corrupt", &b"hush".repeat(200));
    put_image(&registry, "empty", &[]);
    put_image(&registry, "swapped", &[(MODULE, &module("a"))]);
    registry.put(&blob_target(&module("a")), [ok(module("b"))]);
    put_manifest(&registry, "invalid", &json!("hush"));
    put_manifest(&registry, "huge", &json!("x".repeat(1 << 20)));
    put_manifest(
        &registry,
        "path",
        &json!({"layers": [{"digest": "sha256:../hush"}]}),
    );
    let by_digest = format!("@sha256:{}", sha256(b""));
    registry.put(
        &format!("/v2/team/m/manifests/{}", &by_digest[1..]),
        [ok("{}")],
    );
    for (suffix, expected) in [
        (":unnamed", "has no plugin.wasm"),
        (":text", "not a Wasm module"),
        (":large", "larger than 65536 bytes"),
        (":padded", "larger than 65536 bytes"),
        (":corrupt", "it is corrupt"),
        (":empty", "an image without a layer"),
        (":swapped", "sha256 is"),
        (":invalid", "an invalid manifest"),
        (":huge", "above 1 MiB"),
        (":path", "a digest that is not SHA-256"),
        (":missing", "answered 404"),
        (&by_digest, "sha256 is"),
    ] {
        let result = bytes(&insecure(), &source(&url(&registry, suffix))).await;
        let error = result.unwrap_err().to_string();
        assert!(
            error.contains(expected) && !error.contains("hush"),
            "{suffix}: {error}"
        );
    }
}

#[tokio::test]
async fn the_pull_policy_decides_whether_a_tag_is_resolved_again() {
    let registry = Server::plain().await;
    for (pull_policy, tag, is_pinned, second) in [
        (PullPolicy::Unspecified, "v1", false, "a"),
        (PullPolicy::Unspecified, "latest", false, "b"),
        (PullPolicy::IfNotPresent, "latest", false, "a"),
        (PullPolicy::Always, "v1", false, "b"),
        (PullPolicy::Always, "latest", true, "a"),
    ] {
        let digest = put_image(&registry, tag, &[(MODULE, &module("a"))]);
        let source = Source {
            sha256: is_pinned.then_some(digest),
            pull_policy,
            ..source(&url(&registry, &format!(":{tag}")))
        };
        let fetcher = insecure();
        assert_eq!(bytes(&fetcher, &source).await, Ok(module("a")));
        registry.take_requests();
        assert_eq!(bytes(&fetcher, &source).await, Ok(module("a")));
        let requests = registry.take_requests();
        assert!(!requests.iter().any(|(target, _)| target.contains("blobs")));
        put_image(&registry, tag, &[(MODULE, &module("b"))]);
        assert_eq!(bytes(&fetcher, &source).await, Ok(module(second)));
    }
}

#[tokio::test]
async fn a_private_image_needs_its_credentials_even_when_it_is_cached() {
    let (registry, tokens) = (Server::plain().await, Server::plain().await);
    put_image(&registry, "v1", &[(MODULE, &module("a"))]);
    let bearer = challenge(&tokens.put(TOKEN_TARGET, [ok(r#"{"access_token": "t"}"#)]));
    tokens.require(BASIC, "Basic");
    let url = url(&registry, ":v1");
    for (required, challenge) in [(BASIC, "Basic realm=\"r\""), ("Bearer t", &bearer)] {
        registry.require(required, challenge);
        let fetcher = insecure();
        let allowed = bytes(&fetcher, &with_password(&url, "pw")).await;
        assert_eq!(allowed, Ok(module("a")));
        for denied in [source(&url), with_password(&url, "wrong")] {
            let error = bytes(&fetcher, &denied).await.unwrap_err().to_string();
            assert!(error.ends_with("answered 401 Unauthorized"), "{error}");
        }
    }
    let with_token = Source {
        credentials: Some(Credentials::Token("t".into())),
        ..source(&url)
    };
    assert_eq!(bytes(&insecure(), &with_token).await, Ok(module("a")));
}

#[tokio::test]
async fn credentials_do_not_follow_a_redirect_or_answer_its_challenge() {
    let (registry, storage) = (Server::plain().await, Server::plain().await);
    put_image(&registry, "v1", &[(MODULE, &module("a"))]);
    let stored = storage.put("/blob", [ok(module("a"))]);
    registry.put(&blob_target(&module("a")), [redirect(&stored)]);
    registry.require(BASIC, "Basic");
    let source = with_password(&url(&registry, ":v1"), "pw");
    assert_eq!(bytes(&insecure(), &source).await, Ok(module("a")));
    storage.require(
        "Bearer t",
        &challenge(&storage.put(TOKEN_TARGET, [ok("{}")])),
    );
    assert!(bytes(&insecure(), &source).await.is_err());
    let anonymous = ("/blob".to_owned(), String::new());
    assert_eq!(storage.take_requests(), [anonymous.clone(), anonymous]);
}

#[tokio::test]
async fn a_token_service_passes_the_guard_and_needs_tls() {
    let registry = Server::tls().await;
    for (tokens, expected) in [
        (Server::start("https", FORBIDDEN_IP).await, "guarded"),
        (Server::plain().await, "a URL without TLS"),
    ] {
        registry.require(
            "Bearer t",
            &challenge(&tokens.put(TOKEN_TARGET, [ok("{}")])),
        );
        let fetcher =
            fetcher_with(|config| config.connector.roots = Some(registry.roots.clone().into()));
        let result = bytes(&fetcher, &with_password(&url(&registry, ":v1"), "pw")).await;
        let error = result.unwrap_err().to_string();
        assert!(error.ends_with(expected), "{error}");
        assert_eq!(tokens.take_requests(), []);
    }
}

#[tokio::test]
async fn an_identity_token_is_posted_to_the_token_service() {
    let registry = Server::plain().await;
    let tokens = Server::plain().await;
    put_image(&registry, "v1", &[(MODULE, &module("a"))]);
    let form = TOKEN_TARGET.replace('?', "#")
        + "&grant_type=refresh_token&client_id=culvert&refresh_token=r%26";
    let posted = tokens.put(&form, [ok(r#"{"access_token": "t"}"#)]);
    registry.require("Bearer t", &challenge(&posted.replace('#', "?")));

    let source = Source {
        credentials: Some(Credentials::RefreshToken("r&".into())),
        ..source(&url(&registry, ":v1"))
    };
    assert_eq!(bytes(&insecure(), &source).await, Ok(module("a")));
}
