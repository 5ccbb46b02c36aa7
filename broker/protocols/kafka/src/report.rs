//! The report of topics and groups, from this server's own state. It resumes no quiesced group.

use std::collections::BTreeSet;

use levee_kafka_wire::report::{self, Partition, Report};
use levee_protocol::ids::{AccountName, GroupId};

use crate::server::Server;
use crate::topics::{Topic, is_served, offset};

pub(crate) fn of(server: &Server) -> Report {
    let jetstream = &server.jetstream;
    let accounts: BTreeSet<AccountName> =
        jetstream.nodes.meta().read(|meta| meta.all_streams().map(|stream| stream.account.clone()).collect());
    let mut report = Report::default();
    for account in accounts.iter().filter(|account| jetstream.server.accounts().may_have_streams(account)) {
        for Topic { name, stream, partitions, .. } in server.topics(account) {
            let local = partitions
                .iter()
                .enumerate()
                .filter_map(|(index, group)| partition(server, index, (*group)?));
            report.topics.push(report::Topic {
                account: account.to_string(),
                name,
                stream,
                partition_count: partitions.len(),
                partitions: local.collect(),
            });
        }
    }
    report.groups = server.accounts().iter().flat_map(|account| account.groups.report()).collect();
    report
}

fn partition(server: &Server, index: usize, group: GroupId) -> Option<Partition> {
    let jetstream = &server.jetstream;
    let replica = jetstream.host.replica(group)?;
    let (start, state, role) =
        replica.read(|machine, _| (machine.log_start(), machine.state(), machine.site().role()));
    let config = &replica.assignment().config;
    let leader = jetstream.server.directory().ready_leader(group).filter(|_| is_served(config, role));
    Some(Partition {
        index,
        stream: config.name.clone(),
        leader: leader.map(|node| jetstream.nodes.name(node)),
        start_offset: offset(start),
        end_offset: offset(state.last_seq.next()),
        records: state.messages,
        bytes: state.bytes,
    })
}
