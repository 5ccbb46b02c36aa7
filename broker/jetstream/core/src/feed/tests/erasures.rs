//! When an erasure takes effect, and how a standby gets it.

use levee_protocol::api::erasure::Selection;
use levee_protocol::command::Erase;

use super::*;
use crate::stream::Outcome;

pub(super) fn erase(stream: &mut Bench, id: u64, subject: &str) -> Outcome {
    let erase = Box::new(Erase { id, selection: Selection::of_subject(subject), ..Erase::default() });
    stream.apply(&StreamCommand::Erase { now: NOW, erase })
}

/// Moves the changes of an origin that has no new messages. Returns what the standby overwrites.
fn overwritten(
    sender: &mut FeedSender,
    origin: &Bench,
    standby: &mut Bench,
    now: Timestamp,
) -> Vec<Selection> {
    let mut overwritten = Vec::new();
    while let Next::Send(mut update) = sender.poll(&origin.machine, &origin.view, now).unwrap() {
        if let Some(changes) = standby::take_changes(&standby.machine, &mut update) {
            let outcome = standby.apply(&StreamCommand::Site { now, command: SiteCommand::Follow(changes) });
            assert!(outcome.overwritten.is_empty() || live(standby) == live(origin));
            overwritten.extend(outcome.overwritten);
        }
    }
    overwritten
}

#[test]
fn neither_site_overwrites_before_the_sweep_has_removed_everything() {
    let (mut origin, mut standby) = (origin(30), empty_standby());
    let (mut sender, mut now) = (follow(&origin, &mut standby), NOW);
    origin.machine.set_sweep_step(1);

    let mut here = erase(&mut origin, 7, "s").overwritten;
    assert!(origin.machine.is_sweeping());
    assert_eq!(erase(&mut origin, 8, "s").reply, Reply::Rejected(ApiError::not_available()));
    origin.checkpoint();
    assert!(!origin.loaded().has_erased(7));
    while origin.machine.is_sweeping() {
        now = now.plus(Nanos::from_secs(1));
        assert!(here.is_empty() && overwritten(&mut sender, &origin, &mut standby, now).is_empty());
        here = origin.apply(&StreamCommand::Tick { now: NOW }).overwritten;
    }

    assert_eq!(here, [Selection::of_subject("s")]);
    assert_eq!(overwritten(&mut sender, &origin, &mut standby, now.plus(Nanos::from_secs(1))), here);
    origin.checkpoint();
    assert!(origin.loaded().has_erased(7) && standby.machine.has_erased(7));
    assert_eq!(standby.machine.erasures(), origin.machine.erasures());
    let mut sender = subscribe(&origin, &standby, Runs::default()).unwrap();
    assert_eq!(overwritten(&mut sender, &origin, &mut standby, now), []);
}

#[test]
fn a_standby_that_missed_more_erasures_than_the_origin_lists_overwrites_all_that_it_has_removed() {
    let (mut origin, mut standby) = (origin(3), empty_standby());
    follow(&origin, &mut standby);
    erase(&mut origin, 1, "s");
    (2..300).for_each(|id| drop(erase(&mut origin, id, &"x".repeat(1000))));
    assert!(origin.machine.erasures().dropped > 0 && !origin.machine.has_erased(1));

    let mut sender = subscribe(&origin, &standby, Runs::default()).unwrap();

    assert_eq!(overwritten(&mut sender, &origin, &mut standby, NOW), [Selection::of_subject(">")]);
}
