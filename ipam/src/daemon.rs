// SPDX-License-Identifier: Apache-2.0
//! What the agent and the operator share: common settings, logging, the admin port, start-up and shutdown.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use cluster::Connection;
use cluster::lease::LeaseTimes;
use http::StatusCode;
use ipam_core::{Mode, PerFamily};
use ops::admin::{Routes, text};
use ops::env_vars::{CommandLine, ConfigError, Reader, Syntax, Variable, variable};
use ops::health::Readiness;
use ops::logging::LogConfig;
use ops::metrics::{Exposition, Limits, Metrics};
use ops::shutdown::DrainSignal;
use tracing::{error, info, warn};

use crate::api::Api;
use crate::cilium_config;

/// How long a subcommand may take to return after the drain has started.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const METRICS_EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The settings that every part can read.
#[derive(Debug, Clone)]
pub struct Common {
    pub mode: Mode,
    /// Which families are enabled.
    pub families: PerFamily<bool>,
    /// The namespace of the Leases.
    pub namespace: String,
}

/// What a running part needs from its process.
#[derive(Clone)]
pub struct Context {
    pub common: Common,
    pub metrics: Metrics,
    pub readiness: Readiness,
    pub drain: DrainSignal,
    admin: SocketAddr,
    kubeconfig: Option<PathBuf>,
}

impl Context {
    /// Creates a client of the API server. It sends no request.
    pub async fn connect(&self) -> anyhow::Result<Api> {
        let connection = Connection::open(self.kubeconfig.as_deref()).await?;
        Ok(Api::new(connection.client()?))
    }

    /// Serves `routes`, `/readyz` and `/metrics` on the admin port. Register with [`Context::readiness`] first.
    pub fn serve_admin(&self, routes: Routes) -> anyhow::Result<()> {
        let address = self.admin;
        let listener =
            ops::listen::bind(address).with_context(|| format!("listening on {address}"))?;
        info!(address = %listener.local_addr()?, "admin server listens");
        let readiness = self.readiness.clone();
        let routes = routes
            .metrics(self.metrics.clone())
            .get("/build", |_| {
                text(StatusCode::OK, ops::version::full(build_info::version!()))
            })
            .get("/readyz", move |_| match readiness.report() {
                Ok(body) => text(StatusCode::OK, body),
                Err(body) => text(StatusCode::SERVICE_UNAVAILABLE, body),
            });
        let drain = self.drain.clone();
        ops::task::spawn("admin server", async move {
            if let Err(error) = routes.serve(listener, "admin", drain).await {
                warn!(%error, "admin server ended");
            }
        });
        Ok(())
    }
}

/// A subcommand that runs until it is terminated. `C` is its own configuration.
pub(crate) struct Daemon<C> {
    /// The start of its help page.
    pub(crate) usage: &'static str,
    /// The default address of its admin port.
    pub(crate) admin: &'static str,
    pub(crate) variables: fn() -> Vec<Variable>,
    pub(crate) read: fn(&mut Reader<'_>, &Common) -> C,
}

/// The settings of the process.
struct Settings {
    common: Common,
    kubeconfig: Option<PathBuf>,
    admin: SocketAddr,
    log: LogConfig,
    effective: BTreeMap<String, String>,
}

impl<C> Daemon<C> {
    /// Parses the arguments after the subcommand and runs `app`. Exits with 2 on invalid settings, and with 1 if `app`
    /// fails. `other` lists the settings of the other subcommand, with which it shares Cilium's configuration.
    pub(crate) fn main(
        self,
        other: fn() -> Vec<Variable>,
        app: impl AsyncFnOnce(C, Context) -> anyhow::Result<()>,
    ) -> ExitCode {
        let command_line = CommandLine {
            name: ("ipam", build_info::version!()),
            usage: self.usage,
            table: self.table().leak(),
        };
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let variables = command_line.apply(std::env::args_os().skip(2), environment.collect());
        let mut variables = variables.unwrap_or_else(|error| error.exit());
        let other_flags = other()
            .iter()
            .filter_map(|variable| variable.flag)
            .collect();
        let unused = match cilium_config::load(command_line.table, &other_flags, &mut variables) {
            Ok(unused) => unused,
            Err(error) => {
                eprintln!("{error:#}");
                return ExitCode::from(2);
            }
        };

        let (config, settings) = match self.configure(Reader::new(command_line.table, &variables)) {
            Ok(read) => read,
            Err(error) => {
                eprintln!("{error}");
                return ExitCode::from(2);
            }
        };
        let logs = match ops::logging::init_with_aliases(
            &settings.log,
            &[
                ("ipam", &["ipam_bgp", "ipam_cloud"]),
                ("ipam_eni", &["ipam_cloud"]),
            ],
        ) {
            Ok(logs) => logs,
            Err(error) => {
                eprintln!("logging: {error}");
                return ExitCode::from(2);
            }
        };
        info!(version = command_line.name.1, values = ?settings.effective, "starting");
        unused.log();

        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();
        let result = runtime.context("starting the runtime").and_then(|runtime| {
            let result =
                runtime.block_on(run(settings, async |context| app(config, context).await));
            runtime.shutdown_background();
            result
        });
        if let Err(error) = &result {
            error!(error = format!("{error:#}"), "exiting");
        }
        logs.flush(Duration::from_secs(1));
        ExitCode::from(u8::from(result.is_err()))
    }

    #[rustfmt::skip]
    fn table(&self) -> Vec<Variable> {
        let mut table = vec![
            variable("CILIUM_IPAM", "cluster-pool",
                "How nodes get their pod addresses: kubernetes, cluster-pool, multi-pool, crd, delegated-plugin, eni, \
                 azure, alibabacloud, or none to manage only the addresses of Services")
                .flag("ipam"),
            variable("CILIUM_ENABLE_IPV4", "true", "Assign IPv4 addresses").flag("enable-ipv4").syntax(Syntax::BOOLEAN),
            variable("CILIUM_ENABLE_IPV6", "false", "Assign IPv6 addresses").flag("enable-ipv6").syntax(Syntax::BOOLEAN),
            variable("CILIUM_K8S_NAMESPACE", "kube-system", "The namespace of the Leases").flag("k8s-namespace"),
            variable("KUBECONFIG", "",
                "Path to a kubeconfig file; by default the pod's service account is used").flag("kubeconfig"),
            variable("ADMIN_ADDRESS", self.admin, "Listen address for /healthz, /readyz and /metrics").flag("admin"),
        ];
        table.extend(cilium_config::variables());
        table.extend((self.variables)());
        table.extend([
            variable("RUST_LOG", "info", "Log filter: level or target=level, separated by commas").flag("log"),
            variable("LOG_FORMAT", "plain", "Log format").flag("log-format").syntax(Syntax::OneOf(&["plain", "json"])),
        ]);
        table
    }

    fn configure(&self, mut reader: Reader<'_>) -> Result<(C, Settings), ConfigError> {
        let common = Common {
            mode: reader.value("CILIUM_IPAM", |text| {
                text.parse().map_err(|error| format!("is refused: {error}"))
            }),
            families: PerFamily {
                ipv4: reader.select_by_bool("CILIUM_ENABLE_IPV4", true, false),
                ipv6: reader.select_by_bool("CILIUM_ENABLE_IPV6", true, false),
            },
            namespace: reader.parse("CILIUM_K8S_NAMESPACE"),
        };
        if !common.families.ipv4 && !common.families.ipv6 {
            reader.add_error("CILIUM_ENABLE_IPV4", "must be true unless --enable-ipv6 is");
        }
        // The meaning of the other settings depends on these.
        if !reader.are_valid(&["CILIUM_IPAM", "CILIUM_ENABLE_IPV4", "CILIUM_ENABLE_IPV6"]) {
            return Err(reader
                .finish()
                .expect_err("broken invariant: a setting is invalid"));
        }
        let config = (self.read)(&mut reader, &common);
        let settings = Settings {
            common,
            kubeconfig: reader.optional("KUBECONFIG"),
            admin: reader.parse("ADMIN_ADDRESS"),
            log: reader.log(),
            effective: reader.finish()?,
        };
        Ok((config, settings))
    }
}

/// Reads a duration that must not be zero.
pub(crate) fn interval(reader: &mut Reader<'_>, name: &str) -> Duration {
    let interval = reader.duration(name);
    if interval.is_zero() {
        reader.add_error(name, "must not be zero");
    }
    interval
}

/// The items of a list. Cilium's flags separate them by commas, and its ConfigMap by spaces.
pub(crate) fn split_words(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').flat_map(str::split_whitespace)
}

/// Reads a list of [`split_words`].
pub(crate) fn words(reader: &mut Reader<'_>, name: &str) -> Vec<String> {
    split_words(&reader.text_with_default(name))
        .map(str::to_owned)
        .collect()
}

/// Reads the retry period, the renew deadline and the lease duration of an election, from variables in that order.
pub(crate) fn lease_times(reader: &mut Reader<'_>, names: [&str; 3]) -> LeaseTimes {
    let [retry_period, renew_deadline, duration] = names.map(|name| reader.duration(name));
    if retry_period.is_zero() {
        reader.add_error(names[0], "must not be zero");
    }
    if !(retry_period < renew_deadline && renew_deadline < duration) && reader.are_valid(&names) {
        let reason = "must be longer than the retry period and shorter than the lease duration";
        reader.add_error(names[1], reason);
    }
    LeaseTimes {
        duration,
        renew_deadline,
        retry_period,
    }
}

/// Runs `app` until it returns or a task panics. A termination signal starts the drain.
async fn run(
    settings: Settings,
    app: impl AsyncFnOnce(Context) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let metrics = Metrics::with_exposition(Exposition::Prometheus, Limits::default());
    metrics.install().context("metrics")?;
    metrics.describe(
        "culvert_ipam_invalid_objects",
        "Watched objects that cannot be read.",
    );
    metrics.describe(
        "culvert_ipam_status_write_errors_total",
        "Failed status writes for Services, their pools and L2 policies.",
    );
    let expiring = metrics.clone();
    ops::task::spawn("metrics expiry", async move {
        loop {
            tokio::time::sleep(METRICS_EXPIRY_INTERVAL).await;
            expiring.expire(Instant::now());
        }
    });
    let (shutdown, drain) = ops::shutdown::channel();
    let context = Context {
        common: settings.common,
        metrics,
        readiness: Readiness::default(),
        drain,
        admin: settings.admin,
        kubeconfig: settings.kubeconfig,
    };
    let mut app = Box::pin(app(context));
    let signal = tokio::select! {
        biased;
        signal = ops::shutdown::terminated() => signal.context("signals")?,
        panicked = ops::task::panicked() => return Err(panicked.into()),
        result = &mut app => return result,
    };
    info!(signal, "stopping");
    shutdown.start();
    tokio::time::timeout(DRAIN_TIMEOUT, app)
        .await
        .context("stopping")?
}
