// SPDX-License-Identifier: Apache-2.0
//! Pushes an archive from `deploy/images/pack` to the registry in its images' names, so that `scripts/cluster` needs no
//! container engine. It is not part of a release.

mod archive;
mod repository;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use http_client::proxy::{HTTP_PROXY, HTTPS_PROXY, NO_PROXY};
use http_client::{Connector, Proxies};
use ops::env_vars::Reader;
use wasm_fetch::{Client, Reference};

use self::archive::{Archive, Descriptor};
use self::repository::Repository;

/// The limit for one request, which may be a layer's upload on a slow line.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(15);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const TOKEN_ATTEMPTS: u32 = 3;
const NAME_ANNOTATION: &str = "io.containerd.image.name";
const TLS_ADVICE: &str = "A registry other than localhost and 127.0.0.1 must serve HTTPS. For a private CA, set SSL_CERT_FILE. \
A self-signed certificate also needs basicConstraints=CA:FALSE.";

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let result = match &arguments[..] {
        [flag, name] if flag == "--check" => check_access(name)
            .await
            .with_context(|| format!("cannot push to {name}")),
        [archive] => push_archive(archive.as_ref()).await,
        _ => {
            eprintln!("usage: image-push ARCHIVE | --check REPOSITORY");
            return ExitCode::from(2);
        }
    };

    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    eprintln!("image-push: {error:#}");
    if let Some(http_client::Error::Tls { .. }) = error.downcast_ref() {
        eprintln!("{TLS_ADVICE}");
    }
    ExitCode::FAILURE
}

fn client(timeout: Duration) -> Client {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let mut connector = Connector::direct(timeout);
    connector.proxies = Proxies::read(&mut Reader::new(
        &[HTTP_PROXY, HTTPS_PROXY, NO_PROXY],
        &variables,
    ));
    Client::new(connector, TOKEN_ATTEMPTS)
}

/// The registry discards the upload that this leaves unfinished.
async fn check_access(name: &str) -> Result<()> {
    Repository::new(&client(CHECK_TIMEOUT), &Reference::parse(name)?)?
        .start_upload()
        .await?;
    Ok(())
}

async fn push_archive(path: &Path) -> Result<()> {
    let archive = Archive::read(path).with_context(|| path.display().to_string())?;
    let client = client(REQUEST_TIMEOUT);

    for image in archive.images()? {
        let name = image
            .annotations
            .get(NAME_ANNOTATION)
            .context("an image has no name")?;
        let pushed = push_image(&client, &archive, name, &image).await;
        pushed.with_context(|| format!("cannot push {name}"))?;
        println!("{name}");
    }
    Ok(())
}

/// A registry accepts a manifest only after everything that it refers to.
async fn push_image(
    client: &Client,
    archive: &Archive,
    name: &str,
    index: &Descriptor,
) -> Result<()> {
    let reference = Reference::parse(name)?;
    let mut repository = Repository::new(client, &reference)?;

    for platform in archive.children(index)? {
        for blob in archive.children(&platform)? {
            repository
                .put_blob(&blob.digest, archive.content(&blob)?)
                .await?;
        }
        repository
            .put_manifest(
                &platform.digest,
                &platform.media_type,
                archive.content(&platform)?,
            )
            .await?;
    }
    repository
        .put_manifest(&reference.tag, &index.media_type, archive.content(index)?)
        .await
}
