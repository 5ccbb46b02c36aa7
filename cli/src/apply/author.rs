//! What `apply` does to the author of a trigger, hook or schedule, whose permissions that resource works with.

use serde_json::Value;

use super::plan::Step;

/// Notes what a real run would do.
pub(super) fn predict(step: &mut Step, takes_over: bool) {
    if let Some(reason) = suspension(&step.status) {
        step.is_changed |= takes_over;
        step.notes.push(format!("it is suspended: {reason}"));
    }
    let Some(author) = step.status["author"].as_str().filter(|author| !author.is_empty()) else { return };
    if takes_over {
        step.notes.push(format!("the user who applies this becomes its author, which is now {author:?}"));
    } else if step.is_changed {
        step.notes.push(format!("it keeps its author {author:?}"));
    }
}

/// Notes what a step has done, given the resource's status afterwards.
pub(super) fn compare(step: &mut Step, status: &Value) {
    if let Some((before, after)) = step.status["author"].as_str().zip(status["author"].as_str())
        && before != after
    {
        step.is_changed = true;
        step.notes
            .push(format!("its author was {before:?}, and it now works with the permissions of {after:?}"));
    }
    let Some(reason) = suspension(&step.status) else { return };
    let stays = suspension(status).is_some() && status["author"] == step.status["author"];
    step.is_changed |= !stays;
    // A schedule shows its author only while it is suspended.
    if let Some(before) = step.status["author"].as_str().filter(|_| status.is_null()) {
        step.notes.push(format!("its author was {before:?}, and it now works with your permissions"));
    }
    step.notes.push(match stays {
        true => format!("it stays suspended: {reason}; --take-over makes you its author"),
        false => format!("it was suspended: {reason}"),
    });
}

fn suspension(status: &Value) -> Option<&str> {
    status["reason"].as_str().filter(|_| status["state"] == "suspended")
}
