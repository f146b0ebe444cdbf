// SPDX-License-Identifier: Apache-2.0
//! Tells systemd that ztunnel has started, as `sd_notify(3)` does, so that it starts the services that need the network.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use tokio::sync::watch;
use tracing::warn;

use super::Health;

/// A boot waits no longer for the control plane. systemd's own timeout would restart ztunnel instead, also one
/// that serves all but mutual TLS.
const START_LIMIT: Duration = Duration::from_secs(30);

/// Waits until the proxy is ready, or for [`START_LIMIT`]. `socket` is the value of `NOTIFY_SOCKET`.
pub(crate) async fn notify_started(socket: String, mut health: watch::Receiver<Health>) {
    let is_ready = async {
        health
            .wait_for(|health| health.proxy.is_none())
            .await
            .is_ok()
    };
    if tokio::time::timeout(START_LIMIT, is_ready).await.is_err() {
        warn!(waited = ?START_LIMIT, "ztunnel is not ready, and other services start without waiting for it");
    }
    if let Err(error) = send(&socket, b"READY=1") {
        warn!(%error, socket, "failed to notify the service manager");
    }
}

fn send(socket: &str, message: &[u8]) -> io::Result<()> {
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(socket),
    };
    UnixDatagram::unbound()?.send_to_addr(message, &address?)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// How long after the start systemd gets the message, if the proxy is ready after `delay`.
    async fn notified_after(delay: Duration) -> Duration {
        let name = format!("notify-{}-{}", std::process::id(), delay.as_secs());
        let systemd = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap());
        let (health, receiver) = watch::channel(Health {
            proxy: Some("not ready"),
            capture: None,
            application: Some("its probe fails".to_owned()),
        });
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            health.send_modify(|health| health.proxy = None);
        });

        let start = Instant::now();
        notify_started(format!("@{name}"), receiver).await;
        let mut message = [0; 16];
        let length = systemd.unwrap().recv(&mut message).unwrap();
        assert_eq!(&message[..length], b"READY=1");
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn systemd_is_notified_once_the_proxy_is_ready() {
        let delay = Duration::from_secs(2);
        assert_eq!(notified_after(delay).await, delay);
    }

    #[tokio::test(start_paused = true)]
    async fn a_boot_does_not_wait_past_the_limit() {
        assert_eq!(notified_after(2 * START_LIMIT).await, START_LIMIT);
    }
}
