//! What a stream's role implies for the rest of its state.

use levee_protocol::api::site::Role;

use super::Site;
use crate::invariants::{Checked, require};
use crate::old_rules::Rules;

impl Site<'_> {
    pub(in crate::stream) fn check_role(self) -> Checked {
        let role = self.role();
        let follows = self.level.has_standbys() && self.config().is_some_and(|it| it.standby_of().is_some());
        require(
            self.is_frozen() == (follows || role == Role::Fenced),
            "exactly the standbys and the fenced streams refuse writes",
        )?;
        require(role != Role::Fenced || self.consumers.is_empty(), "a fence parks or drops every consumer")?;
        require(
            self.consumers.has_stranded == self.stranded_consumers().next().is_some(),
            "retention knows whether a consumer is stranded",
        )?;
        require(
            self.stranded_consumers().all(|name| !self.consumers.contains_key(name)),
            "no consumer is both active and parked",
        )?;
        require(
            role == Role::Fenced || follows == (role == Role::Standby),
            "the role is the configured one",
        )?;
        let Some(standby) = self.state.standby() else { return Ok(()) };
        let Some(cut) = &standby.cut else {
            return require(standby.deferred.0.is_empty(), "removals are deferred only until a cut");
        };
        require(self.messages.last < cut.seq, "a cut takes effect when it is reached")?;
        require(
            cut.confirmed_seq.max(self.promotion_point()) <= self.messages.last,
            "a standby confirms only what it has stored",
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use levee_protocol::api::StreamConfig;
    use levee_protocol::api::site::standby_config;
    use levee_protocol::feed::ConsumerState;
    use serde_json::json;

    use crate::invariants::assert_noticed;
    use crate::stream::StreamMachine;
    use crate::stream::invariants::tests::{check, name, valid};
    use crate::stream::site::role::{FencedBy, RoleState, Standby};

    fn fence(stream: &mut StreamMachine) {
        stream.site.role = RoleState::Fenced(FencedBy { site: "west".into(), epoch: 2 });
    }

    fn freeze(stream: &mut StreamMachine) {
        let config = standby_config(&StreamConfig::default(), "west", 1);
        stream.site_mut().adopt_role(&config);
        stream.settings = Some(Arc::new(stream.site().settings_for(&config)));
    }

    fn await_cut(stream: &mut StreamMachine, [point, confirmed_seq, seq]: [u64; 3]) {
        freeze(stream);
        let cut = json!({ "seq": seq, "confirmed_seq": confirmed_seq, "below": 0, "point": point });
        stream.site.edit_standby().unwrap().cut = serde_json::from_value(cut).unwrap();
    }

    #[test]
    fn each_planted_fault_is_noticed() {
        assert_noticed(
            valid,
            check,
            &[
                ("refuse writes", fence),
                ("every consumer", |it| {
                    fence(it);
                    freeze(it);
                }),
                ("stranded", |it| it.consumers.has_stranded = true),
                ("active and parked", |it| {
                    it.site.park(name(), ConsumerState::default());
                    it.site_mut().note_stranded();
                }),
                ("configured one", |it| it.site.role = RoleState::Standby(Standby::default())),
                ("deferred", |it| {
                    freeze(it);
                    it.site.edit_standby().unwrap().deferred.0.insert(1);
                }),
                ("is reached", |it| await_cut(it, [4, 4, 4])),
                ("confirms only", |it| await_cut(it, [4, 5, 9])),
                ("confirms only", |it| await_cut(it, [5, 4, 9])),
            ],
        );
    }
}
