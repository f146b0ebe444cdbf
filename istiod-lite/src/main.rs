// SPDX-License-Identifier: Apache-2.0
//! Entry point of istiod-lite: reads the configuration, sets up logging and runs until a shutdown signal.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use identity::tls::{self, CipherSuites, KeyExchange};
use istiod_lite::app;
use istiod_lite::config::{COMMAND_LINE, Config};
use ops::metrics::{Exposition, Limits, Metrics};
use ops::{logging, shutdown};

/// A log directive for the first crate also selects the others.
const LOG_ALIASES: logging::TargetAliases = &[
    ("istiod_lite", &["model", "ca", "multicluster"]),
    ("cluster", &["kinds"]),
];

fn main() -> ExitCode {
    let config = match Config::read(&COMMAND_LINE.variables()) {
        Ok(config) => config,
        Err(errors) => {
            eprintln!("istiod-lite: {errors}");
            return ExitCode::from(2);
        }
    };
    let logs = match logging::init_with_aliases(&config.log, LOG_ALIASES) {
        Ok(logs) => logs,
        Err(error) => {
            eprintln!("istiod-lite: {error}");
            return ExitCode::from(2);
        }
    };
    let outcome = run(config);
    if let Err(error) = &outcome {
        tracing::error!("{error:#}");
    }
    logs.flush(Duration::from_secs(1));
    if outcome.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn run(config: Config) -> anyhow::Result<()> {
    if let Some(policy) = &config.waypoint_pods.compliance_policy {
        let key_exchange = KeyExchange::parse(policy).map_err(anyhow::Error::msg)?;
        tls::install_provider(&CipherSuites::default(), key_exchange)?;
    }
    let metrics = Metrics::with_exposition(Exposition::Prometheus, Limits::default());
    metrics.install().context("metrics")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        tracing::info!(?config, "effective configuration");
        let (shutdown, drain) = shutdown::channel();
        let mut running = app::start(config, metrics, drain).await?;
        tokio::select! {
            signal = shutdown::terminated() => tracing::info!(signal = signal?, "shutting down"),
            panicked = ops::task::panicked() => return Err(panicked.into()),
            result = running.finished() => {
                result?;
                anyhow::bail!("the servers exited unexpectedly");
            }
        }
        shutdown.start();
        let deadline = shutdown::drain_deadline(None, None);
        match tokio::time::timeout(deadline, running.finished()).await {
            Ok(result) => result,
            Err(_) => {
                tracing::warn!("drain deadline reached with connections still open");
                Ok(())
            }
        }
    })
}
