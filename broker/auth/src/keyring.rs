//! The node's current certificates. The files are polled every few seconds, because renewal tools do not
//! notify the server.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_config::Disk;
use levee_config::tls::{Files, Keys, Tls};
use levee_runtime::metric_names::CERTIFICATE_EXPIRY;

/// How often the files are read.
pub const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The latest usable keys and certificates.
#[derive(Debug)]
pub struct Keyring {
    /// The settings that name the files.
    pub settings: Tls,
    current: ArcSwap<Keys>,
}

impl Keyring {
    /// Reads the configured files. The error says how to fix the problem.
    pub fn open(settings: &Tls) -> Result<Arc<Self>, String> {
        let keys = settings.keys(&settings.read(&Disk)?)?;
        export_expiries(settings, &keys);
        Ok(Arc::new(Self { settings: settings.clone(), current: ArcSwap::from_pointee(keys) }))
    }

    /// The keys for the next handshake.
    #[must_use]
    pub fn current(&self) -> Arc<Keys> {
        self.current.load_full()
    }

    /// Polls the files until dropped. New contents take effect once two consecutive polls agree, because a
    /// certificate and its key are not replaced atomically. Unusable files are logged once and ignored.
    pub async fn watch_files(self: Arc<Self>, interval: Duration) {
        let mut judged = Ok(self.current().files.clone());
        let mut before = judged.clone();
        loop {
            tokio::time::sleep(interval).await;
            let keyring = Arc::clone(&self);
            let look = tokio::task::spawn_blocking(move || keyring.settings.read(&Disk));
            let Ok(found) = look.await else { continue };
            if found != judged && found == before {
                self.install(&found);
                judged.clone_from(&found);
            }
            before = found;
        }
    }

    fn install(&self, found: &Result<Files, String>) {
        match found.as_ref().map_err(String::clone).and_then(|files| self.settings.keys(files)) {
            Ok(keys) => {
                export_expiries(&self.settings, &keys);
                self.current.store(Arc::new(keys));
                tracing::info!("TLS certificates have changed: new connections get the new ones");
            }
            Err(reason) => {
                tracing::error!("keeping the current TLS certificates, new ones can't be used: {reason}")
            }
        }
    }
}

fn export_expiries(settings: &Tls, keys: &Keys) {
    for (file, not_after) in settings.expiries(&keys.files) {
        metrics::gauge!(CERTIFICATE_EXPIRY, "file" => file.to_owned())
            .set((not_after.0 / 1_000_000_000) as f64);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use levee_config::tls::Pair;
    use levee_runtime::tasks;
    use levee_runtime::testing::wait_until;

    use super::*;

    fn renew(dir: &Path) {
        let new = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        std::fs::write(dir.join("cert.pem"), new.cert.pem()).unwrap();
        std::fs::write(dir.join("key.pem"), new.signing_key.serialize_pem()).unwrap();
    }

    #[tokio::test]
    async fn renewed_certificates_are_taken_and_broken_ones_are_not() {
        let dir = tempfile::tempdir().unwrap();
        renew(dir.path());
        let file = |name: &str| dir.path().join(name).display().to_string();
        let pair = Pair { cert_file: file("cert.pem"), key_file: file("key.pem") };
        let keyring = Keyring::open(&Tls { pairs: vec![pair], ..Tls::default() }).unwrap();
        let tasks = tasks::Scope::default();
        let interval = Duration::from_millis(5);
        tasks.spawn("certificates", Arc::clone(&keyring).watch_files(interval));
        let first = keyring.current();

        std::fs::write(file("key.pem"), "no key").unwrap();
        tokio::time::sleep(interval * 20).await;
        assert!(Arc::ptr_eq(&first, &keyring.current()));

        renew(dir.path());
        wait_until("the new certificate is taken", || !Arc::ptr_eq(&first, &keyring.current())).await;
    }
}
