//! `levee serve` runs JetStream for a file that does not mention it, where nats-server runs none. That matters once the server has
//! peers or leaf links, whose JetStream its clients are meant to use.

use crate::{Config, ConfigError, JetStream};

/// Why a server with peers or leaf links has JetStream, or lacks it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum JetStreamChoice {
    /// The operator has chosen, or the server is alone.
    #[default]
    Intended,
    /// It is on by default.
    Default,
    /// The file points at a hub's JetStream. This one is off, unless its store has streams.
    Dormant(Box<JetStream>),
}

impl Config {
    /// Settles a JetStream that neither the file nor a flag mentions.
    pub(crate) fn settle_default_jetstream(&mut self) {
        let has_links = self.leafnodes.listen.is_some() || !self.leafnodes.remotes.is_empty();
        if self.file.is_none() || (self.cluster.is_none() && !has_links) {
            return;
        }
        // A member's store does not show whether its peers have streams or need its vote, so only its file decides.
        let runs_with_peers = self.cluster.is_some() && self.validate().is_ok();
        let Some(jetstream) = self.jetstream.take() else { return };
        if !runs_with_peers && self.uses_only_hub() {
            self.notes.push(format!(
                "the file has `default_js_domain` and no `jetstream` block, so this leaf runs no JetStream of its own unless {} \
                 has streams; write `jetstream: disabled` or a `jetstream` block to decide that yourself",
                jetstream.data_dir().display()
            ));
            self.jetstream_choice = JetStreamChoice::Dormant(Box::new(jetstream));
        } else {
            self.run_by_default(jetstream);
        }
    }

    /// Whether this is a leaf that points at its hub's JetStream, and has no setting that needs one of its own.
    fn uses_only_hub(&self) -> bool {
        let domains = &self.leafnodes.default_domains;
        let mut others = self.accounts.iter().filter(|account| !domains.contains_key(&account.name));
        !self.leafnodes.remotes.is_empty()
            && !domains.is_empty()
            && others.all(|account| account.jetstream.is_none())
            && self.frontend_ports().next().is_none()
            && !self.levee.require_store_marker
            && self.validate().is_ok()
    }

    fn run_by_default(&mut self, jetstream: JetStream) {
        self.jetstream = Some(jetstream);
        self.jetstream_choice = JetStreamChoice::Default;
    }

    /// The JetStream that a leaf leaves off, because its file points at the hub's.
    #[must_use]
    pub fn dormant_jetstream(&self) -> Option<&JetStream> {
        match &self.jetstream_choice {
            JetStreamChoice::Dormant(jetstream) => Some(jetstream),
            JetStreamChoice::Intended | JetStreamChoice::Default => None,
        }
    }

    /// Turns a [dormant](Self::dormant_jetstream) JetStream on. Fails if another setting forbids that.
    pub fn wake_jetstream(&mut self) -> Result<(), ConfigError> {
        let Some(jetstream) = self.dormant_jetstream().cloned() else { return Ok(()) };
        self.run_by_default(jetstream);
        self.validate()
    }

    /// Leaves JetStream off if it would run only by default, for the reload of a server that has started without it. Fails if
    /// another setting needs it.
    pub fn postpone_default_jetstream(&mut self) -> Result<(), ConfigError> {
        let Some(warning) = self.jetstream_by_default() else { return Ok(()) };
        let Some(jetstream) = self.jetstream.take() else { return Ok(()) };
        self.jetstream_choice = JetStreamChoice::Dormant(Box::new(jetstream));
        self.notes.retain(|note| *note != warning);
        self.notes.push(
            "the file has no `jetstream` block, so this leaf will run a JetStream of its own after its next start, and none \
             until then; write `jetstream: disabled` or a `jetstream` block to decide that yourself"
                .to_owned(),
        );
        self.validate()
    }

    /// A warning if the server has peers or leaf links, and runs JetStream only by default.
    #[must_use]
    pub fn jetstream_by_default(&self) -> Option<String> {
        let jetstream =
            self.jetstream.as_ref().filter(|_| self.jetstream_choice == JetStreamChoice::Default)?;
        Some(format!(
            "the file has no `jetstream` block, but unlike nats-server this server runs JetStream, and may store streams in {}; \
             write `jetstream: disabled` if it should store none, or else a `jetstream` block",
            jetstream.data_dir().display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::load_over;

    const CLUSTER: &str = "server_name: a, cluster { name: c, port: 6222, routes: ['nats://b'] }";
    const LEAF: &str = "leafnodes { remotes: [{ url: 'nats://hub' }] }";

    /// Whether JetStream is on, and whether a note mentions its block.
    fn load(text: &str, flags: &[&str]) -> (bool, bool) {
        let config = load_over(Config::levee_defaults(), text, flags).unwrap();
        (config.jetstream.is_some(), config.notes.iter().any(|note| note.contains("no `jetstream` block")))
    }

    #[test]
    fn only_a_server_with_peers_or_links_is_warned_of_the_default() {
        for linked in [CLUSTER, LEAF, "leafnodes { port: 7422 }"] {
            assert_eq!(load(linked, &[]), (true, true), "{linked}");
            assert_eq!(load(linked, &["-js"]), (true, false));
            assert_eq!(load(&format!("{linked}, jetstream: enabled"), &[]), (true, false));
            assert_eq!(load(&format!("{linked}, jetstream: disabled"), &[]), (false, false));
        }
        assert_eq!(load("port: 4000", &[]), (true, false));
    }

    #[test]
    fn a_leaf_with_a_default_domain_runs_jetstream_only_if_another_setting_needs_it() {
        for (settings, runs) in [
            ("default_js_domain { '$G': hub }", false),
            ("default_js_domain { A: '' }, accounts { A { jetstream: enabled } }", false),
            ("default_js_domain { A: hub }, accounts { A {}, B { jetstream: enabled } }", true),
            ("default_js_domain { '$G': '' }, levee { require_store_marker: true }", true),
        ] {
            assert_eq!(load(&format!("{LEAF}, {settings}"), &[]), (runs, true), "{settings}");
        }
    }
}
