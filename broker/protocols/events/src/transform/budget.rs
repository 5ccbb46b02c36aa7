//! Bounds the work, memory and stack of one run of a program.
//!
//! jaq has no limits of its own, but it asks its context for the lookup table at each step, and [`super::instrument`]
//! makes a program report each value that it builds. A run that exceeds a limit is unwound, so that `try` can not catch it.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use jaq_core::data::HasLut;
use jaq_core::native::{Fun, bome, run, v};
use jaq_core::{DataT, Lut, RunPtr};
use jaq_json::{Num, Val};

use crate::{Invalid, json};

/// The work of one run, in units: a step costs [`STEP`], and a built value one per element and per [`UNIT_BYTES`] of text.
const WORK_MAX: usize = 4_000_000;
const STEP: usize = 8;
const UNIT_BYTES: usize = 16;
/// The limit on the size of one value, in units.
const SIZE_MAX: usize = (8 << 20) / UNIT_BYTES;
/// The limit on the depth of a value: that of an event's data, and the levels that a program needs around it.
const DEPTH_MAX: usize = 2 * json::DEPTH_MAX;
/// The limit on an integer. Arithmetic on longer ones, and parsing them, take quadratic time.
const INTEGER_DIGITS_MAX: usize = 300;
/// The stack that a run may use. The threads of a tokio runtime have 2 MiB.
const STACK_BYTES_MAX: usize = 512 << 10;

/// The kind of context in which programs run.
pub(super) struct Metered;

impl DataT for Metered {
    type V<'a> = Val;
    type Data<'a> = &'a Budget<'a>;
}

/// What is left of the limits.
pub(super) struct Budget<'a> {
    lut: &'a Lut<Metered>,
    work: Cell<usize>,
    stack_base: usize,
}

/// The payload of the unwinding: the limit that was exceeded.
struct Exceeded(&'static str);

fn exceed(limit: &'static str) -> ! {
    // Unlike a panic, this logs nothing.
    resume_unwind(Box::new(Exceeded(limit)))
}

fn stack_position() -> usize {
    let marker = 0_u8;
    std::ptr::from_ref(std::hint::black_box(&marker)).addr()
}

impl<'a> HasLut<'a, Metered> for &'a Budget<'a> {
    fn lut(&self) -> &'a Lut<Metered> {
        self.spend(STEP);
        if self.stack_base.abs_diff(stack_position()) > STACK_BYTES_MAX {
            exceed("recursion");
        }
        self.lut
    }
}

impl Budget<'_> {
    /// Calls `program` with a fresh budget.
    pub(super) fn run<T>(
        lut: &Lut<Metered>,
        program: impl for<'a> FnOnce(&'a Budget<'a>) -> T,
    ) -> Result<T, Invalid> {
        let budget = Budget { lut, work: Cell::new(WORK_MAX), stack_base: stack_position() };
        catch_unwind(AssertUnwindSafe(|| program(&budget))).map_err(|payload| match payload.downcast_ref() {
            Some(Exceeded(limit)) => Invalid::new(format_args!("the program exceeds its limit on {limit}")),
            None => Invalid::new("the program failed"),
        })
    }

    fn spend(&self, units: usize) {
        self.work.set(self.work.get().checked_sub(units).unwrap_or_else(|| exceed("work")));
    }

    /// Charges for a value and returns its size.
    fn measure(&self, value: &Val) -> usize {
        let mut size = 0;
        add_size(value, 0, &mut size);
        self.spend(size);
        size
    }
}

/// A part that is shared counts each time, as it would in the output.
fn add_size(value: &Val, depth: usize, size: &mut usize) {
    *size += 1 + text(value).map_or(0, |text| text.len() / UNIT_BYTES);
    if *size > SIZE_MAX || depth > DEPTH_MAX {
        exceed("the size of a value");
    }
    match value {
        Val::Arr(elements) => elements.iter().for_each(|element| add_size(element, depth + 1, size)),
        Val::Obj(members) => members
            .iter()
            .flat_map(|(name, value)| [name, value])
            .for_each(|part| add_size(part, depth + 1, size)),
        Val::Num(Num::BigInt(integer)) if integer.bits() > 4 * INTEGER_DIGITS_MAX as u64 => {
            exceed("the size of an integer")
        }
        _ => {}
    }
}

fn text(value: &Val) -> Option<&[u8]> {
    match value {
        Val::TStr(text) | Val::BStr(text) => Some(text),
        _ => None,
    }
}

/// The checks that an instrumented program calls. Each outputs `true` or unwinds.
pub(super) fn natives() -> impl Iterator<Item = Fun<Metered>> {
    let natives: [(&'static str, _, RunPtr<Metered>); 4] = [
        ("__levee_fits", v(0), |(context, value)| {
            context.data().measure(&value);
            bome(Ok(Val::Bool(true)))
        }),
        // Multiplying a string repeats it.
        ("__levee_may_multiply", v(2), |(mut context, _)| {
            let (right, left) = (context.pop_var(), context.pop_var());
            for (string, count) in [(&left, &right), (&right, &left)] {
                let count = jaq_std::ValT::as_f64(count).unwrap_or(0.0);
                if text(string).is_some_and(|text| text.len() as f64 * count > (SIZE_MAX * UNIT_BYTES) as f64)
                {
                    exceed("the size of a value");
                }
            }
            bome(Ok(Val::Bool(true)))
        }),
        // A search can take the product of the two sizes.
        ("__levee_may_search", v(1), |(mut context, haystack)| {
            let needle = context.pop_var();
            let budget = context.data();
            budget.spend(budget.measure(&haystack).saturating_mul(budget.measure(&needle)));
            bome(Ok(Val::Bool(true)))
        }),
        // The parser of `fromjson` recurses, and converts integers of any length.
        ("__levee_may_parse", v(0), |(_, value)| {
            let text = text(&value).unwrap_or_default();
            let has_long_integer =
                text.split(|byte| !byte.is_ascii_digit()).any(|digits| digits.len() > INTEGER_DIGITS_MAX);
            if has_long_integer || json::check_depth(text).is_err() {
                exceed("the size of a value");
            }
            bome(Ok(Val::Bool(true)))
        }),
    ];
    natives.into_iter().map(run::<Metered>)
}
