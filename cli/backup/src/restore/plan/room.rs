//! Whether the limits of an account and of the servers leave room for a restore.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::tiering::LocalRetention;
use levee_protocol::api::{AccountInfo, AccountLimits, StorageType, StreamConfig};

use super::{Plan, Planner};
use crate::restore::Options;
use crate::restore::saved::Saved;
use crate::restore::target::Target;

/// The variants without enough room name the limit.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Room {
    /// For the restored streams beside those that they replace.
    ForBoth,
    /// Only once those are deleted.
    WithoutReplaced(&'static str),
    /// Not even then.
    None(&'static str),
}

/// What streams take, with all their replicas. Each array has file storage first, and then memory.
#[derive(Clone, Copy, Default)]
struct Usage {
    streams: u64,
    bytes: [u64; 2],
    reserved: [u64; 2],
}

/// The usage that counts against one set of limits.
#[derive(Default)]
struct Tier {
    /// Of the streams that stay.
    kept: Usage,
    replaced: Usage,
    restored: Usage,
}

/// The limits that apply to a stream, if they are known.
pub(super) fn limits(target: &Target, saved: &Saved, options: &Options) -> Option<AccountLimits> {
    let info = target.info.as_ref()?;
    limits_of(info, tier_of(info, replicas(saved, options)))
}

pub(super) fn of(target: &Target, plan: &Plan, options: &Options) -> Room {
    let Some(info) = &target.info else { return Room::ForBoth };
    let (replaced, mut tiers) = (plan.replaced(), BTreeMap::<Option<u64>, Tier>::new());
    let filled: BTreeSet<&str> = plan.steps.values().map(|step| step.saved.unit()).collect();
    for old in target.streams.values() {
        let (config, replicas) = (&old.config, old.config.replica_count() as u64);
        let tier = tiers.entry(tier_of(info, replicas)).or_default();
        let is_staged =
            config.staged_for().is_some_and(|aim| plan.steps.contains_key(aim) || filled.contains(aim));
        if replaced.contains(config.name.as_str()) || replaced.contains(config.whole_name()) {
            tier.replaced.add(config, old.bytes, replicas);
        } else if !is_staged && !plan.steps.contains_key(&config.name) {
            tier.kept.add(config, old.bytes, replicas);
        }
    }
    for step in plan.steps.values() {
        let (saved, replicas) = (&step.saved, replicas(&step.saved, options));
        let tier = tiers.entry(tier_of(info, replicas)).or_default();
        tier.restored.add(&saved.config, saved.messages.saturating_mul(saved.message_bytes), replicas);
    }
    let rooms = tiers.iter().filter_map(|(key, tier)| Some(tier.room(&limits_of(info, *key)?)));
    rooms.max().unwrap_or(Room::ForBoth)
}

impl Planner<'_> {
    /// The servers' room is an estimate, so it refuses nothing and changes no order.
    pub(super) fn check_capacity(&mut self) {
        let Some(capacity) = self.target.capacity else { return };
        let (plan, mut needed, mut freed) = (&self.plan, Usage::default(), Usage::default());
        // The restore of a tiered stream waits for its uploads.
        let is_local = |config: &StreamConfig| LocalRetention::of(config).is_none();
        for saved in plan.steps.values().map(|step| &step.saved).filter(|saved| is_local(&saved.config)) {
            let bytes = saved.messages.saturating_mul(saved.message_bytes);
            needed.add(&saved.config, bytes, replicas(saved, self.request.options));
        }
        let replaced = plan.replaced();
        for old in self.target.streams.values().filter(|old| is_local(&old.config)) {
            let (config, name) = (&old.config, old.config.name.as_str());
            let is_deleted =
                plan.deletes_first && (replaced.contains(name) || replaced.contains(config.whole_name()));
            let is_begun = plan
                .steps
                .get(config.staged_for().unwrap_or(name))
                .is_some_and(|step| step.is_begun && step.standby == name);
            if is_deleted || is_begun || plan.leftovers.contains(&config.name) {
                freed.add(config, old.bytes, config.replica_count() as u64);
            }
        }
        let lacks = |at: usize| needed.bytes[at].saturating_sub(freed.bytes[at]) > capacity.free[at];
        let Some(limit) = (0..2).find(|at| lacks(*at)).map(|at| ["max_file", "max_mem"][at]) else { return };
        let text = format!("the servers' {limit} seems too low for the restored streams");
        match (replaced.is_empty(), plan.deletes_first) {
            (true, _) => self.plan.notices.push((String::new(), text)),
            (false, true) => self
                .plan
                .questions
                .push((String::new(), format!("{text}, and the old ones are deleted first"))),
            (false, false) => {
                let text = format!(
                    "{text} beside the old ones; a server that fills up refuses publishes until the restore has failed, and \
                     --delete-first needs less room"
                );
                self.plan.questions.push((String::new(), text));
            }
        }
    }

    /// Limits bind a consumer only when it is created, so all are restored.
    pub(super) fn check_consumer_limits(&mut self) {
        for (name, saved) in self.plan.steps.iter().map(|(name, step)| (name, &step.saved)) {
            let Some(limits) = limits(self.target, saved, self.request.options).filter(|_| !saved.is_copy)
            else {
                continue;
            };
            for (limit, max, own) in [
                ("max_consumers", limits.max_consumers, saved.consumers.len() as i64),
                ("max_ack_pending", limits.max_ack_pending, saved.ack_pending_max),
            ] {
                if max > 0 && own > max {
                    let text = format!(
                        "its consumers are restored as they were, although they exceed the account's {limit} of {max}"
                    );
                    self.plan.notices.push((name.clone(), text));
                }
            }
        }
    }
}

impl Tier {
    fn room(&self, limits: &AccountLimits) -> Room {
        let Self { kept, replaced, restored } = self;
        // Each limit, with what is kept, replaced and restored. A staged stream reserves nothing.
        let streams = if limits.max_streams > 0 { limits.max_streams } else { -1 };
        let mut checks = vec![("max_streams", streams, kept.streams, replaced.streams, restored.streams)];
        for (at, name, max) in [(0, "max_file", limits.max_storage), (1, "max_mem", limits.max_memory)] {
            checks.push((name, max, kept.bytes[at], replaced.bytes[at], restored.bytes[at]));
            checks.push((name, max, kept.reserved[at], 0, restored.reserved[at]));
        }
        let rooms = checks.into_iter().map(|(name, max, kept, replaced, restored)| {
            let exceeds = |sum: u64| restored > 0 && u64::try_from(max).is_ok_and(|max| sum > max);
            let alone = kept.saturating_add(restored);
            match (exceeds(alone), exceeds(alone.saturating_add(replaced))) {
                (true, _) => Room::None(name),
                (false, true) => Room::WithoutReplaced(name),
                (false, false) => Room::ForBoth,
            }
        });
        rooms.max().unwrap_or(Room::ForBoth)
    }
}

impl Usage {
    fn add(&mut self, config: &StreamConfig, bytes: u64, replicas: u64) {
        let at = usize::from(config.storage == StorageType::Memory);
        let reserved = u64::try_from(config.max_bytes).unwrap_or(0);
        self.streams += 1;
        self.bytes[at] = self.bytes[at].saturating_add(bytes.saturating_mul(replicas));
        self.reserved[at] = self.reserved[at].saturating_add(reserved.saturating_mul(replicas));
    }
}

fn replicas(saved: &Saved, options: &Options) -> u64 {
    options.replicas.unwrap_or(saved.config.num_replicas).max(1).unsigned_abs().into()
}

/// `None` if the account has no tiers.
fn tier_of(info: &AccountInfo, replicas: u64) -> Option<u64> {
    (!info.tiers.is_empty()).then_some(replicas)
}

/// With storage limits that count all replicas, which a tier's do not.
fn limits_of(info: &AccountInfo, tier: Option<u64>) -> Option<AccountLimits> {
    let Some(replicas) = tier else { return Some(info.limits) };
    let limits = info.tiers.get(&format!("R{replicas}"))?.limits;
    let all = |bytes: i64| bytes.saturating_mul(replicas.cast_signed());
    Some(AccountLimits { max_memory: all(limits.max_memory), max_storage: all(limits.max_storage), ..limits })
}
