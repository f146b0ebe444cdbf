// SPDX-License-Identifier: Apache-2.0
//! Opens the control plane's own CA, or follows an external signer.

use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use ca::authenticate::NodeAuthorizer;
use ca::signing::IssuedNames;
use ca::{CaSource, ReloadableCa};
use model::installation::Installation;
use ops::health::ReadyHandle;

use super::prepare::{load_revocations, open_ca_source};
use crate::backend::ClusterBackend;
use crate::certificates::MeshCa;
use crate::certificates::delayed::DelayedCa;
use crate::certificates::external::ExternalCa;
use crate::certificates::reconciler::{CaContext, CaReconciler};
use crate::config::Config;
use crate::indexer::SharedState;
use crate::linkerd;
use crate::serving::ServingCertResolver;

/// The mesh's CA before the index exists.
pub(super) enum OpenedCa {
    Own {
        ca: Arc<ReloadableCa>,
        source: CaSource,
        delayed: Box<DelayedCa>,
        ready: ReadyHandle,
    },
    External(Arc<ExternalCa>),
}

impl OpenedCa {
    pub(super) async fn open(
        config: &Config,
        cluster: &ClusterBackend,
        deployed: &Installation,
        resolver: &Arc<ServingCertResolver>,
        ready: ReadyHandle,
    ) -> anyhow::Result<Self> {
        if let Some(signer) = config.external_signer() {
            let client = cluster
                .client()
                .context("an external signer requires an API server")?;
            let external = ExternalCa::start(
                signer,
                config,
                &client,
                deployed,
                Arc::clone(resolver),
                ready,
            )
            .await?;
            return Ok(Self::External(external));
        }

        let (source, material) = open_ca_source(config, cluster).await?;
        let names = IssuedNames {
            trust_domain: config.mesh.trust_domain.clone(),
            linkerd: linkerd::domain(config)?,
            serving: config.ca.serving_names.clone(),
        };
        let ca = ReloadableCa::open(
            &material,
            names,
            config.ca.lifetimes,
            config.ca.root_settle_time,
            SystemTime::now(),
        )?;
        let (delayed, earlier) = DelayedCa::open(config, cluster.client()).await;
        if let Some(Err(error)) = earlier.map(|earlier| ca.resume(&earlier, SystemTime::now())) {
            tracing::warn!(%error, "the CA of a delayed root rotation is unusable, so its steps are taken at once");
        }
        load_revocations(config, cluster, &ca, &material).await;
        Ok(Self::Own {
            ca: Arc::new(ca),
            source,
            delayed: Box::new(delayed),
            ready,
        })
    }

    /// The own CA authorizes requests against the index, and has a reconciler that the caller starts.
    pub(super) fn attach(
        self,
        config: &Config,
        cluster: &ClusterBackend,
        state: &SharedState,
        resolver: &Arc<ServingCertResolver>,
    ) -> (MeshCa, Option<CaReconciler>) {
        let (ca, source, delayed, ready) = match self {
            Self::Own {
                ca,
                source,
                delayed,
                ready,
            } => (ca, source, *delayed, ready),
            Self::External(external) => return (MeshCa::External(external), None),
        };

        let authorizer = NodeAuthorizer::new(
            config.mesh.trust_domain.clone(),
            config.tokens.node_accounts.clone(),
        );
        let context = CaContext {
            ca,
            authorizer: Arc::new(authorizer),
            index: Arc::clone(&state.index),
        };
        let xds_cache = Arc::clone(&state.xds_cache);
        let reconciler = CaReconciler {
            context: context.clone(),
            source,
            delayed,
            roots_path: config.ca.roots_path(),
            crl_path: config.ca.crl_path(),
            push: Box::new(move |change| xds_cache.publish_apart(change)),
            resolver: Arc::clone(resolver),
            names: config.ca.serving_names.clone(),
            ready,
            new_signers: tokio::sync::watch::Sender::new(()),
        };
        if let Some(support) = &state.linkerd {
            let (ca, new_signers) = (Arc::clone(&context.ca), reconciler.new_signers.subscribe());
            linkerd::issuer::start(ca, support.installed.clone(), new_signers, cluster.client());
        }
        (MeshCa::Own(context), Some(reconciler))
    }
}
