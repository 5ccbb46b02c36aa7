//! The node's current certificates. The files are polled every few seconds, because renewal tools do not
//! notify the server. A reload can also name other files, and change the settings of the handshake.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use levee_config::Disk;
use levee_config::tls::{Files, Keys, Tls};
use levee_protocol::time::Timestamp;
use levee_runtime::metric_names::CERTIFICATE_EXPIRY;
use levee_runtime::tasks;
use parking_lot::Mutex;

/// How often the files are read.
pub const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// For each file, how many installed keys were read from it, and when the latest expire. Several ports may share a file. Like
/// the metric of the expiry, this is process-wide.
static FILES_IN_USE: Mutex<BTreeMap<String, (usize, Timestamp)>> = Mutex::new(BTreeMap::new());

/// The latest usable keys and certificates.
#[derive(Debug)]
pub struct Keyring {
    current: ArcSwap<Installed>,
}

impl Keyring {
    /// Reads the configured files. The error says how to fix the problem.
    pub fn open(settings: &Tls) -> Result<Arc<Self>, String> {
        let keys = settings.keys(&settings.read(&Disk)?)?;
        Ok(Arc::new(Self { current: ArcSwap::new(Installed::new(Arc::new(settings.clone()), keys)) }))
    }

    /// The keys for the next handshake.
    #[must_use]
    pub fn current(&self) -> Arc<Keys> {
        Arc::clone(&self.current.load().keys)
    }

    /// The settings for the next handshake.
    #[must_use]
    pub fn settings(&self) -> Arc<Tls> {
        Arc::clone(&self.current.load().settings)
    }

    /// Reads the files of other settings, without using them yet. Fails like [`Self::open`].
    pub fn prepare(self: &Arc<Self>, settings: &Tls) -> Result<Renewal, String> {
        let keys = settings.keys(&settings.read(&Disk)?)?;
        Ok(Renewal { keyring: Arc::clone(self), settings: settings.clone(), keys })
    }

    /// Polls the files until dropped. New contents take effect once two consecutive polls agree, because a
    /// certificate and its key are not replaced atomically. Unusable files are logged once and ignored.
    pub async fn watch_files(self: Arc<Self>, interval: Duration) {
        let (mut before, mut judged) = (None, None);
        loop {
            tokio::time::sleep(interval).await;
            let installed = self.current.load_full();
            let settings = Arc::clone(&installed.settings);
            let Ok(found) = tasks::offload(move || settings.read(&Disk)).await else { continue };
            if found.as_ref() == Ok(&installed.keys.files) {
                judged = None;
            } else if before.as_ref() == Some(&found) && judged.as_ref() != Some(&found) {
                self.install(&installed, &found);
                judged = Some(found.clone());
            }
            before = Some(found);
        }
    }

    fn install(&self, old: &Arc<Installed>, found: &Result<Files, String>) {
        match found.as_ref().map_err(String::clone).and_then(|files| old.settings.keys(files)) {
            Ok(keys) => {
                // A reload in the meantime takes precedence.
                self.current.compare_and_swap(old, Installed::new(Arc::clone(&old.settings), keys));
                tracing::info!("{CHANGED}");
            }
            Err(reason) => {
                tracing::error!("keeping the current TLS certificates, new ones can't be used: {reason}")
            }
        }
    }
}

/// Settings and keys that a [`Keyring`] can change to.
#[derive(Debug)]
#[must_use]
pub struct Renewal {
    keyring: Arc<Keyring>,
    settings: Tls,
    keys: Keys,
}

impl Renewal {
    /// The new keys.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Makes the keyring use them. Unchanged keys stay, and with them the sessions that clients can resume.
    pub fn apply(self) {
        let old = self.keyring.current.load_full();
        if old.keys.files != self.keys.files {
            tracing::info!("{CHANGED}");
        } else if *old.settings == self.settings {
            return;
        }
        self.keyring.current.store(Installed::new(Arc::new(self.settings), self.keys));
    }
}

/// Keys in use, whose expiries are exported for as long as they exist.
#[derive(Debug)]
struct Installed {
    settings: Arc<Tls>,
    keys: Arc<Keys>,
    exported: Vec<String>,
}

impl Installed {
    fn new(settings: Arc<Tls>, keys: Keys) -> Arc<Self> {
        let (mut in_use, mut exported) = (FILES_IN_USE.lock(), Vec::new());
        for (file, not_after) in settings.expiries(&keys.files) {
            let users = in_use.get(file).map_or(0, |(users, _)| *users);
            in_use.insert(file.to_owned(), (users + 1, not_after));
            export_expiry(file, (not_after.0 / 1_000_000_000) as f64);
            exported.push(file.to_owned());
        }
        Arc::new(Self { settings, keys: Arc::new(keys), exported })
    }
}

impl Drop for Installed {
    /// A series can't be removed. NaN keeps the alert from firing for a file that is no longer used.
    fn drop(&mut self) {
        let mut in_use = FILES_IN_USE.lock();
        for file in &self.exported {
            match in_use.get_mut(file) {
                Some((users, _)) if *users > 1 => *users -= 1,
                _ => {
                    in_use.remove(file);
                    export_expiry(file, f64::NAN);
                }
            }
        }
    }
}

/// When each certificate that is in use expires, with its file.
#[must_use]
pub fn expiries() -> Vec<(String, Timestamp)> {
    FILES_IN_USE.lock().iter().map(|(file, (_, not_after))| (file.clone(), *not_after)).collect()
}

fn export_expiry(file: &str, seconds: f64) {
    metrics::gauge!(CERTIFICATE_EXPIRY, "file" => file.to_owned()).set(seconds);
}

const CHANGED: &str = "TLS certificates have changed: new connections get the new ones";

#[cfg(test)]
mod tests {
    use std::path::Path;

    use levee_config::tls::Pair;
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
