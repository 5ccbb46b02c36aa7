//! Recognizes a create or an update of a stream that would change nothing, so that it needs no entry in the log.

use levee_protocol::api::ApiError;
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::topic::PartitionName;

use super::{MetaMachine, MetaReply};

impl MetaMachine {
    /// The reply to a create or an update of an existing stream, if applying it now would change nothing.
    ///
    /// The command is applied to a copy that has only this stream, so the cost does not grow with the account. Other streams and
    /// the nodes matter only for what a command adds, but they may decide why it is rejected. So the only rejection that this
    /// returns is that of a create whose name is in use.
    #[must_use]
    pub fn reply_if_unchanged(&self, command: &MetaCommand) -> Option<MetaReply> {
        let (MetaCommand::CreateStream { account, config, .. }
        | MetaCommand::UpdateStream { account, config, .. }) = command
        else {
            return None;
        };
        self.whole_config(account, &config.name)?;
        let mut copy = self.copy_of_stream(account, PartitionName::stream_of(&config.name))?;
        let count = copy.all_streams().count();
        let reply = copy.apply(0, command);
        let is_unchanged = copy.all_streams().count() == count
            && copy.streams_of(account).all(|(name, stream)| self.stream(account, name) == Some(stream));
        let is_final = match &reply {
            MetaReply::Rejected(error) => {
                matches!(command, MetaCommand::CreateStream { .. })
                    && *error == ApiError::stream_name_exists()
            }
            _ => true,
        };
        (is_unchanged && is_final).then_some(reply)
    }

    /// A machine without nodes that has only the stream of this name, and those that are named like its partitions.
    fn copy_of_stream(&self, account: &AccountName, name: &str) -> Option<Self> {
        let mut copy = Self::new();
        (copy.level, copy.clock, copy.next_group) = (self.level, self.clock, self.next_group);
        let plain = self.stream(account, &StreamName::parse(name).ok()?);
        for stream in plain.into_iter().chain(self.streams_with_prefix(account, PartitionName::prefix(name)))
        {
            copy.put_stream(stream.clone(), &StreamName::parse(&stream.config.name).ok()?);
        }
        if let Some(record) = self.partitioned(account, name) {
            copy.partitioned.insert(record.clone());
        }
        copy.refresh_partitioned();
        Some(copy)
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::{AccountLimits, StreamConfig, StreamSource};
    use levee_protocol::feature_level::FeatureLevel;
    use levee_protocol::ids::NodeId;
    use levee_protocol::time::Timestamp;
    use levee_protocol::topic::{PARTITIONS_KEY, partition_name};
    use proptest::prelude::*;

    use super::*;
    use crate::meta::tests::{cluster, config};

    fn command(action: u8, config: StreamConfig) -> MetaCommand {
        let (now, account, limits) = (Timestamp(1), AccountName::global(), AccountLimits::default());
        let (config, alive) = (Box::new(config), vec![NodeId(1), NodeId(2), NodeId(3)]);
        match action {
            0..4 => MetaCommand::CreateStream {
                now,
                account,
                config,
                alive,
                limits,
                restoring: false,
                has_default_replicas: false,
            },
            4..8 => MetaCommand::UpdateStream { now, account, config, alive, limits, leader: None },
            _ => MetaCommand::DeleteStream { now, account, name: StreamName::parse(&config.name).unwrap() },
        }
    }

    /// Few enough configurations that they repeat and conflict. `T` may read `S`.
    fn commands() -> impl Strategy<Value = MetaCommand> {
        let names = vec!["S".to_owned(), "S".to_owned(), "T".to_owned(), partition_name("S", 1)];
        (0..9_u8, prop::sample::select(names), 0..4_u8, 0..6_u8).prop_map(
            |(action, name, partitions, variant)| {
                let subject = if name == "T" && variant != 0 { "t" } else { "s" };
                let mut config = config(&name, &[subject], if variant == 1 { 3 } else { 1 });
                config.max_msgs = if variant == 2 { 10 } else { -1 };
                if name == "T" && variant >= 3 {
                    config.sources = vec![StreamSource { name: "S".into(), ..StreamSource::default() }];
                } else if partitions > 1 {
                    config.metadata.insert(PARTITIONS_KEY.into(), partitions.to_string());
                }
                command(action, config)
            },
        )
    }

    proptest! {
        #[test]
        fn the_reply_is_that_of_the_log_and_only_a_change_or_a_rejection_has_none(
            level in 2..=FeatureLevel::LATEST.0,
            commands in prop::collection::vec(commands(), 1..30),
        ) {
            let mut meta = cluster(3);
            meta.apply(4, &MetaCommand::RaiseLevel { level: FeatureLevel(level) });
            for mut command in commands {
                if let MetaCommand::CreateStream { account, config, .. }
                | MetaCommand::UpdateStream { account, config, .. } = &mut command
                {
                    // As the leader does before it proposes.
                    meta.expand_sources(account, config);
                }
                for _ in 0..2 {
                    let before: Vec<_> = meta.all_streams().cloned().collect();
                    let early = meta.reply_if_unchanged(&command);

                    let reply = meta.apply(9, &command);

                    let is_unchanged = meta.all_streams().eq(&before);
                    match early {
                        Some(early) => prop_assert!(is_unchanged && early == reply, "{early:?}, not {reply:?}"),
                        None => prop_assert!(!is_unchanged || matches!(reply, MetaReply::Rejected(_)), "{reply:?}"),
                    }
                }
            }
        }
    }
}
