// SPDX-License-Identifier: Apache-2.0
//! What is read before any component starts: the defaults of the installation, the mesh configuration, the CA and the
//! verifier of tokens.

use std::time::SystemTime;

use anyhow::Context as _;
use ca::authenticate::claims::ExpectedClaims;
use ca::authenticate::review::TokenReviewer;
use ca::authenticate::{JwksAuthenticator, TokenSource};
use ca::signing::CaMaterial;
use ca::{CaSource, ReloadableCa, SecretPoller, signing};
use model::index::{Index, Startup};
use model::installation::Installation;

use crate::backend::{ClusterBackend, InitialMeshConfig};
use crate::config::{CaConfig, Config, TokenVerifier};
use crate::controllers::root_configmaps::REVOCATION_LISTS;
use crate::first_release::FirstRelease;
use crate::{api_reads, linkerd};

/// Reads the mesh configuration and creates the empty index. Copies its trust domain into `config` unless one is set
/// explicitly. Also returns the source of a directory, which has been read by then.
pub(super) async fn new_index(
    config: &mut Config,
    cluster: &ClusterBackend,
    last_valid: impl Fn() -> Option<String>,
) -> anyhow::Result<(Index, Option<cluster::Source>)> {
    let installation = config.installation.clone();
    let InitialMeshConfig {
        config: mesh_config,
        source,
    } = cluster
        .mesh_config(&installation, &config.ca.state_dir, last_valid)
        .await?;
    if let Some(domain) = &mesh_config.settings.trust_domain
        && !config.trust_domain_is_set
    {
        tracing::info!(trust_domain = %domain, "using the trust domain of the mesh configuration");
        config.mesh.trust_domain = domain.clone();
    }
    let index = Index::new(config.mesh.clone()).with_revisions(config.revisions.clone());
    let index = index
        .with_multi_cluster(config.multi_cluster)
        .with_environment(config.environment.clone());
    let index = match config.ingress {
        true => index,
        false => index.without_ingress(),
    };
    let startup = Startup {
        installation,
        config: mesh_config,
        multi_root: config.multi_root,
    };
    Ok((index.with_startup(startup), source))
}

/// Decides the settings that are `auto`. An upgraded installation keeps its earlier behaviour.
pub(super) async fn choose_defaults(
    config: &mut Config,
    cluster: &ClusterBackend,
    deployed: &Installation,
) {
    // A state directory is marked in any case, so that the settings can be removed later.
    let first_release = if config.kubernetes_ingress.is_none() || cluster.client().is_none() {
        cluster.first_release(deployed, &config.ca).await
    } else if config.multi_cluster && config.single_waypoint.is_none()
        || config.installation.linkerd.is_some()
            && config.linkerd_overrides.preserves_requests.is_none()
    {
        cluster
            .first_release_by_lease(deployed)
            .await
            .unwrap_or(FirstRelease::Earlier)
    } else {
        FirstRelease::This
    };
    let is_upgraded = first_release == FirstRelease::Earlier;

    if is_upgraded && config.kubernetes_ingress.is_none() {
        tracing::info!(
            "Ingresses are not served in an upgraded installation without ENABLE_KUBERNETES_INGRESS=true"
        );
        config.kubernetes_ingress = Some(false);
    }
    if is_upgraded && config.multi_cluster && config.single_waypoint.is_none() {
        tracing::info!(
            "requests across networks pass both clusters' waypoints in an upgraded installation without SINGLE_WAYPOINT=true"
        );
    }
    config.installation.single_waypoint = config.single_waypoint.unwrap_or(!is_upgraded);
    if let Some(linkerd) = &mut config.installation.linkerd {
        linkerd.preserves_requests = config
            .linkerd_overrides
            .preserves_requests
            .unwrap_or(!is_upgraded);
    }
}

/// Opens the CA's storage: the `--cacerts` directory if set, else Linkerd's issuer while Linkerd support is on, else a
/// Secret in the cluster, else the state directory.
pub(super) async fn open_ca_source(
    config: &Config,
    cluster: &ClusterBackend,
) -> anyhow::Result<(CaSource, CaMaterial)> {
    let CaConfig {
        state_dir: state,
        cacerts,
        ..
    } = &config.ca;
    if let (None, Some(settings)) = (cacerts, &config.installation.linkerd) {
        return linkerd::open_issuer(config, cluster, &settings.namespace).await;
    }
    let trust_domain = &config.mesh.trust_domain;
    Ok(match (cacerts, cluster.client()) {
        (Some(directory), _) => CaSource::directory(directory.clone())?,
        (None, Some(client)) => {
            let namespace = &config.installation.namespace;
            let secrets = SecretPoller::new(client, namespace, trust_domain.clone());
            CaSource::secrets(secrets, config.poll_interval).await
        }
        (None, None) => {
            let now = SystemTime::now();
            CaSource::directory(signing::open_or_create(state, trust_domain, now)?)?
        }
    })
}

/// Loads the CA's revocation lists. If they are invalid, those that were last distributed stay in force.
pub(super) async fn load_revocations(
    config: &Config,
    cluster: &ClusterBackend,
    ca: &ReloadableCa,
    material: &CaMaterial,
) {
    let Some(path) = config.ca.crl_path() else {
        return;
    };
    ca.revocations().load(material);
    if ca.revocations().pem().is_some() {
        return;
    }

    let distributed = match cluster.client() {
        None => std::fs::read_to_string(path).ok(),
        Some(client) => {
            let map = api_reads::read(
                &config.installation,
                &client,
                "configmaps",
                REVOCATION_LISTS.name,
            )
            .await;
            map.and_then(|map| Some(map["data"][REVOCATION_LISTS.key].as_str()?.to_owned()))
        }
    };
    if let Some(pem) = distributed {
        ca.revocations().restore(&pem);
    }
}

pub(super) fn open_tokens(
    verifier: &TokenVerifier,
    audiences: &[String],
    cluster: &ClusterBackend,
) -> anyhow::Result<TokenSource> {
    match verifier {
        TokenVerifier::TokenReview => {
            let client = cluster
                .client()
                .context("TokenReview requires an API server")?;
            let reviewer = TokenReviewer::new(client, audiences.to_vec());
            Ok(TokenSource::TokenReview(reviewer))
        }
        TokenVerifier::Jwks { jwks, issuer } => {
            let expected = ExpectedClaims {
                issuer: issuer.clone(),
                audiences: audiences.to_vec(),
                leeway: ExpectedClaims::DEFAULT_LEEWAY,
            };
            Ok(TokenSource::Jwks(JwksAuthenticator::open(jwks, expected)?))
        }
    }
}
