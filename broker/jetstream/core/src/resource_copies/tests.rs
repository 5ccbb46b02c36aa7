use levee_protocol::command::MetaCommand;

use super::*;
use crate::meta::MetaReply;

struct Site {
    name: &'static str,
    meta: MetaMachine,
    index: u64,
    streams: BTreeMap<String, LocalStream>,
}

impl Site {
    fn new(name: &'static str, bus_stream: LocalStream) -> Self {
        Self { name, meta: MetaMachine::new(), index: 0, streams: [("BUS_b".to_owned(), bus_stream)].into() }
    }

    fn apply(&mut self, change: ResourceChange) {
        self.index += 1;
        assert_eq!(
            self.meta.apply(self.index, &MetaCommand::ChangeResource(change)),
            MetaReply::ResourceChanged
        );
    }

    fn set(&mut self, path: &str, spec: Option<&str>) {
        let (account, path) = (AccountName::global(), path.split('/').map(str::to_owned).collect::<Vec<_>>());
        let revision = self.meta.resource(&account, &path).map_or(0, |known| known.revision);
        let body = spec.map(|spec| format!(r#"{{"spec":{spec},"user":""}}"#));
        self.apply(ResourceChange { account, path, revision, body });
    }

    fn plan(&self, from: &Self) -> Plan {
        let [own, other] = [self, from].map(|site| site.meta.resources().cloned().collect::<Vec<_>>());
        let here = SiteResources { site: self.name, cluster: self.name, resources: &own };
        let there = SiteResources { site: from.name, cluster: from.name, resources: &other };
        plan(&AccountName::global(), here, there, &self.streams)
    }

    /// Applies a plan, and returns the resources that are not current afterwards.
    fn copy(&mut self, from: &Self) -> Vec<String> {
        let Plan { steps, obsolete, .. } = self.plan(from);
        steps.into_iter().map(|step| step.change).chain(obsolete).for_each(|change| self.apply(change));
        let after = self.plan(from);
        assert!(after.steps.is_empty() && after.obsolete.is_empty(), "{after:?}");
        let others = after.statuses.into_iter().filter(|status| status.state != ResourceState::Current);
        others.map(|status| format!("{} {:?}", status.resource, status.state)).collect()
    }

    fn documents(&self) -> Vec<(String, &str)> {
        let documents = self.meta.resources().filter(|one| one.path[0] != RECEIPTS);
        documents.map(|one| (one.path.join("/"), one.members())).collect()
    }
}

/// East has a bus with a trigger and a hook, and west has copied them.
fn protected() -> (Site, Site) {
    let (mut east, mut west) =
        (Site::new("east", LocalStream::Other), Site::new("west", LocalStream::Standby));
    east.set("buses/b", Some("{}"));
    east.set("buses/b/triggers/t", Some(r#"{"sink":"one"}"#));
    east.set("hooks/h", Some(r#"{"bus":"b"}"#));
    assert_eq!(west.copy(&east), [""; 0]);
    (east, west)
}

fn swap_roles(east: &mut Site, west: &mut Site) {
    std::mem::swap(&mut east.streams, &mut west.streams);
}

#[test]
fn copies_follow_changes_and_deletions() {
    let (mut east, mut west) = protected();
    east.set("buses/b/triggers/t", Some(r#"{"sink":"two"}"#));
    east.set("hooks/h", None);

    assert_eq!(west.copy(&east), [""; 0]);
    assert_eq!(west.documents(), east.documents());

    east.set("buses/b", None);
    assert_eq!(west.copy(&east), [""; 0]);
    assert_eq!(west.documents(), []);
    west.streams.clear();
    west.copy(&east);
    assert_eq!(west.meta.resources().count(), 0);
}

#[test]
fn a_bus_without_a_standby_is_not_copied() {
    let (mut east, mut west) = protected();
    east.set("buses/c", Some(r#"{"stream":"OTHER"}"#));
    east.set("hooks/h", Some(r#"{"bus":"c"}"#));

    assert_eq!(west.copy(&east), ["buses/c Unprotected", "hooks/h Unprotected"]);
    assert_eq!(west.documents().len(), 2);
}

#[test]
fn a_former_origin_takes_the_changes_of_the_promoted_site() {
    let (mut east, mut west) = protected();
    swap_roles(&mut east, &mut west);
    west.set("buses/b/triggers/t", Some(r#"{"sink":"two"}"#));
    west.set("hooks/h", None);
    assert_eq!(west.copy(&east), [""; 0]);

    assert_eq!(east.copy(&west), [""; 0]);

    assert_eq!(east.documents(), west.documents());
    assert_eq!(east.documents().len(), 2);
}

#[test]
fn changes_that_never_reached_the_promoted_site_stay_until_they_are_resolved() {
    let (mut east, mut west) = protected();
    east.set("buses/b/triggers/t", Some(r#"{"sink":"two"}"#));
    east.set("buses/b/triggers/u", Some("{}"));
    swap_roles(&mut east, &mut west);

    assert_eq!(east.copy(&west), ["buses/b/triggers/t Conflict", "buses/b/triggers/u Conflict"]);

    west.set("buses/b/triggers/t", Some(r#"{"sink":"two"}"#));
    assert_eq!(east.copy(&west), ["buses/b/triggers/u Conflict"]);
    west.set("buses/b", None);
    assert_eq!(east.copy(&west), ["buses/b Conflict", "buses/b/triggers/u Conflict"]);
    east.set("buses/b/triggers/u", None);
    assert_eq!(east.copy(&west), [""; 0]);
    assert_eq!(east.documents(), west.documents());
}

#[test]
fn a_local_bus_of_the_same_name_is_left_alone_and_the_receipt_does_not_cover_the_other_one() {
    let (mut east, _) = protected();
    let mut west = Site::new("west", LocalStream::Standby);
    west.streams.insert("OWN".to_owned(), LocalStream::Other);
    west.set("buses/b", Some(r#"{"stream":"OWN"}"#));

    assert_eq!(west.copy(&east), ["buses/b Conflict", "buses/b/triggers/t Conflict", "hooks/h Conflict"]);
    assert_eq!(west.documents().len(), 1);

    swap_roles(&mut east, &mut west);
    east.copy(&west);
    assert_eq!(east.documents().len(), 3);
}

#[test]
fn a_change_of_a_hook_concerns_the_streams_of_both_buses() {
    let (east, _) = protected();
    let (account, path) = (AccountName::global(), vec!["hooks".to_owned(), "h".to_owned()]);
    let body = Some(r#"{"spec":{"bus":"c"}}"#.to_owned());

    let streams = east.meta.streams_of_change(&ResourceChange { account, path, revision: 3, body });

    assert_eq!(streams, ["BUS_b".to_owned(), "BUS_c".to_owned()].into());
}
