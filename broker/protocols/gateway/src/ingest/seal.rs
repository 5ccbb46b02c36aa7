//! The proof that an event has passed the rules of a bus, so that they are not applied to it again. Only servers have the key.
//!
//! ```text
//! Levee-Admitted := bus " " rules " " base64url(HMAC-SHA256(bus, rules, the event's headers, its payload))
//! ```
//!
//! `rules` is a digest of the transform and the schema mode. The header is stored, so dead letters and other sites have it too.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use levee_events::codec::stored::DATA_FORM;
use levee_meta::nodes::Nodes;
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::{HeaderBlock, HeaderBuilder};
use ring::{digest, hmac};

use super::store::TRACE;
use crate::catalog::{Entry, LiveBus};
use crate::keys::{self, Key};
use crate::problem::Problem;

const HEADER: &str = "Levee-Admitted";
const KEY_NAME: &str = "seals";
const RULES_DIGEST_BYTES: usize = 6;

/// Makes and verifies the seals of one revision of a bus.
pub(crate) struct Sealer {
    bus: String,
    rules: String,
    key: hmac::Key,
}

/// Which rules of the bus a message has passed.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Admitted {
    Never,
    ByEarlierRules,
    ByTheseRules,
}

impl Sealer {
    /// `None` if the bus has no rules.
    pub(crate) async fn of<'a>(
        nodes: &Nodes,
        account: &AccountName,
        bus: &'a Entry<LiveBus>,
    ) -> Result<Option<&'a Self>, Problem> {
        if !bus.value.rules.has_rules() {
            return Ok(None);
        }
        let create = || async {
            let (spec, key) = (&bus.value.rules.spec, key(nodes, account, bus.document.seal_key).await?);
            let rules = serde_json::json!([spec.schema_mode, spec.transform]).to_string();
            Ok::<_, Problem>(Self::new(&bus.value.name, &rules, &key))
        };
        bus.value.sealer.get_or_try_init(create).await.map(Some)
    }

    fn new(bus: &str, rules: &str, key: &Key) -> Self {
        let rules = digest::digest(&digest::SHA256, rules.as_bytes());
        let rules = URL_SAFE_NO_PAD.encode(&rules.as_ref()[..RULES_DIGEST_BYTES]);
        Self { bus: bus.to_owned(), rules, key: hmac::Key::new(hmac::HMAC_SHA256, key) }
    }

    /// Adds the seal to the headers of an event. Only [instructions](is_instruction) may be added afterward.
    pub(crate) fn seal(&self, header: &mut HeaderBuilder, payload: &[u8]) {
        let tag = self.tag(&self.rules, &header.clone().finish(), payload);
        header.set(HEADER, format!("{} {} {tag}", self.bus, self.rules));
    }

    pub(super) fn verify(&self, header: &[u8], payload: &[u8]) -> Admitted {
        let own = HeaderBlock(header).get_str(HEADER).and_then(|seal| seal.strip_prefix(self.bus.as_str()));
        let Some((rules, tag)) = own.and_then(|rest| rest.strip_prefix(' ')?.split_once(' ')) else {
            return Admitted::Never;
        };
        // Comparing the tags' own tags takes constant time.
        let expected = hmac::sign(&self.key, self.tag(rules, header, payload).as_bytes());
        if hmac::verify(&self.key, tag.as_bytes(), expected.as_ref()).is_err() {
            Admitted::Never
        } else if rules == self.rules {
            Admitted::ByTheseRules
        } else {
            Admitted::ByEarlierRules
        }
    }

    fn tag(&self, rules: &str, header: &[u8], payload: &[u8]) -> String {
        let mut context = hmac::Context::with_key(&self.key);
        let lines = HeaderBlock(header).iter().filter(|(name, _)| !is_instruction(name));
        let parts = [self.bus.as_bytes(), rules.as_bytes(), payload];
        for part in parts.into_iter().chain(lines.flat_map(<[&[u8]; 2]>::from)) {
            context.update(&(part.len() as u64).to_le_bytes());
            context.update(part);
        }
        URL_SAFE_NO_PAD.encode(context.sign())
    }
}

/// The key of a bus's seals: the one in its document, or else the account's. Release 0.7.0 stored none in the document.
pub(crate) async fn key(nodes: &Nodes, account: &AccountName, own: Option<Key>) -> Result<Key, Problem> {
    match own {
        Some(key) => Ok(key),
        None => keys::provide(nodes, account, KEY_NAME).await,
    }
}

/// Whether a header is for servers or for tracing, and no part of the event.
pub(super) fn is_instruction(name: &[u8]) -> bool {
    name.starts_with(b"Nats-")
        || (name.starts_with(b"Levee-") && name != DATA_FORM.as_bytes())
        || TRACE.iter().any(|trace| name == trace.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_holds_only_for_its_event_and_its_bus() {
        let (sealer, mut header) = (Sealer::new("orders", "rules", &[1; 32]), HeaderBuilder::new());
        sealer.seal(header.push("ce-type", "paid"), b"data");
        let with = |name: &str| {
            let mut header = header.clone();
            header.push(name, "x");
            header.finish()
        };
        let sealed = with("Nats-Msg-Id");

        assert_eq!(sealer.verify(&sealed, b"data"), Admitted::ByTheseRules);
        assert_eq!(Sealer::new("orders", "new", &[1; 32]).verify(&sealed, b"data"), Admitted::ByEarlierRules);
        for admitted in [
            sealer.verify(&sealed, b"other"),
            sealer.verify(&with("ce-card"), b"data"),
            sealer.verify(&with(DATA_FORM), b"data"),
            Sealer::new("order", "rules", &[1; 32]).verify(&sealed, b"data"),
            Sealer::new("orders", "rules", &[2; 32]).verify(&sealed, b"data"),
        ] {
            assert_eq!(admitted, Admitted::Never);
        }
    }
}
