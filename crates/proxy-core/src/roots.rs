// SPDX-License-Identifier: Apache-2.0
//! Watches the `CA_ROOT_CA` file, and renews every certificate of this proxy when it changes.
//!
//! Roots are delivered with certificates, so waiting for the regular renewal would keep the old roots trusted for
//! hours. The file is not parsed here: connections to the CA read it themselves.

use std::path::PathBuf;
use std::time::Duration;

use identity::Certificates;
use ops::file_watcher::FileWatcher;
use tracing::info;

/// Spreads the renewals, since all proxies see the change at about the same time. Short TTLs reduce it.
const MAX_RENEWAL_WINDOW: Duration = Duration::from_secs(5);

/// Watches the file. Never returns.
pub(crate) async fn watch(path: PathBuf, certificates: Certificates) {
    let mut file = FileWatcher::new([path.clone()]);
    let spread = certificates.renewal_window(MAX_RENEWAL_WINDOW);
    loop {
        file.changed().await;
        info!(path = %path.display(), within = ?spread, "roots changed: renewing every certificate");
        certificates.renew_all(spread);
    }
}
