// SPDX-License-Identifier: Apache-2.0
//! Reports a machine's health to the control plane, which also registers the machine if it asks for that.

pub(crate) mod capture_check;
pub(crate) mod probe;
pub(crate) mod service_manager;

use std::time::Duration;

use identity::ControlPlane;
use proto::MACHINE_REPORT_INTERVAL;
use proto::machine::machine_service_client::MachineServiceClient;
use proto::machine::{MachineReport, Registration};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

/// A connection authenticates with the certificate of its handshake, so it is replaced before that expires.
const MAX_CHANNEL_AGE: Duration = Duration::from_secs(10 * 60);

/// Why the machine should get no traffic. It is healthy while all are `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) proxy: Option<&'static str>,
    pub(crate) capture: Option<String>,
    pub(crate) application: Option<String>,
}

impl Health {
    fn reason(&self) -> &str {
        self.proxy
            .or(self.capture.as_deref())
            .or(self.application.as_deref())
            .unwrap_or_default()
    }
}

/// Reports at each change and periodically, for as long as ztunnel runs.
pub(crate) async fn report(
    plane: ControlPlane,
    registration: Option<Registration>,
    mut health: watch::Receiver<Health>,
) {
    let mut connection = None;
    let mut last_error = None;
    loop {
        let report = MachineReport {
            unhealthy: health.borrow_and_update().reason().to_owned(),
            registration: registration.clone(),
        };
        let open = connection
            .take()
            .filter(|(_, opened): &(_, Instant)| opened.elapsed() < MAX_CHANNEL_AGE);
        let call = async {
            let (channel, opened) = match open {
                Some(open) => open,
                None => (
                    plane.channel().await.map_err(|error| error.to_string())?,
                    Instant::now(),
                ),
            };
            let sent = MachineServiceClient::new(channel.clone())
                .report(report)
                .await;
            sent.map_err(|status| format!("{}: {}", status.code(), status.message()))?;
            Ok::<_, String>((channel, opened))
        };
        let result = timeout(MACHINE_REPORT_INTERVAL, call).await;

        match result.unwrap_or_else(|_| Err("no response".to_owned())) {
            Ok(open) => {
                connection = Some(open);
                if last_error.take().is_some() {
                    info!("the control plane accepts this machine's reports again");
                }
            }
            Err(error) => {
                if last_error.as_ref() != Some(&error) {
                    warn!(error, "failed to report this machine to the control plane");
                }
                last_error = Some(error);
            }
        }
        if let Ok(Err(_closed)) = timeout(MACHINE_REPORT_INTERVAL, health.changed()).await {
            return;
        }
    }
}
