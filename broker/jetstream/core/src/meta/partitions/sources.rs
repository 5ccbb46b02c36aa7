//! Keeps the sources that name a partitioned stream in step with its partitions. Feature level 4.

use levee_protocol::api::StreamConfig;
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, StreamName};

use crate::meta::{MetaMachine, PartitionedStream};
use crate::old_rules::Rules;

impl MetaMachine {
    /// Gives a configuration one source for each partition of the streams that it names.
    pub fn expand_sources(&self, account: &AccountName, config: &mut StreamConfig) {
        let count_of = |name: &str| {
            let plain =
                || StreamName::parse(name).ok().and_then(|name| self.stream(account, &name)).map(|_| 1);
            self.partitioned(account, name).map(PartitionedStream::count).or_else(plain)
        };
        if self.level.expands_sources() {
            config.expand_sources(count_of);
        }
    }

    /// Runs in the entry that adds partitions, so their leaders know all readers before the first publish.
    pub(in crate::meta) fn follow_partitioned_sources(&mut self, account: &AccountName) {
        let changed = |reader: &StreamAssignment| {
            let mut config = reader.config.clone();
            self.expand_sources(account, &mut config);
            (config != reader.config).then(|| StreamAssignment {
                config,
                revision: reader.revision + 1,
                ..reader.clone()
            })
        };
        let names = self.sourcing.get(account).into_iter().flatten();
        let readers = names.filter_map(|name| self.stream(account, name)).filter(|stream| !stream.restoring);
        let changed: Vec<StreamAssignment> = readers.filter_map(changed).collect();
        for reader in changed {
            self.replace_stream(reader);
        }
    }
}
