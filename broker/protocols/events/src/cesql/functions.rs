//! The built-in functions.

use super::evaluate::{Errors, text};
use super::{ErrorKind, Value};

/// The limit on a concatenation, which nested calls could otherwise grow exponentially.
const TEXT_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Debug)]
pub(super) enum Function {
    Abs,
    Bool,
    Concat,
    ConcatWs,
    Int,
    Left,
    Length,
    Lower,
    Right,
    String,
    Substring,
    Trim,
    Upper,
}

impl Function {
    pub(super) fn find(name: &str, arguments: usize) -> Option<Self> {
        Some(match (name.to_ascii_uppercase().as_str(), arguments) {
            ("ABS", 1) => Self::Abs,
            ("BOOL", 1) => Self::Bool,
            ("CONCAT", _) => Self::Concat,
            ("CONCAT_WS", 1..) => Self::ConcatWs,
            ("INT", 1) => Self::Int,
            ("LEFT", 2) => Self::Left,
            ("LENGTH", 1) => Self::Length,
            ("LOWER", 1) => Self::Lower,
            ("RIGHT", 2) => Self::Right,
            ("STRING", 1) => Self::String,
            ("SUBSTRING", 2 | 3) => Self::Substring,
            ("TRIM", 1) => Self::Trim,
            ("UPPER", 1) => Self::Upper,
            _ => return None,
        })
    }

    /// The zero value of the result's type.
    pub(super) fn zero(self) -> Value<'static> {
        match self {
            Self::Abs | Self::Int | Self::Length => Value::Int(0),
            Self::Bool => Value::Bool(false),
            _ => Value::Text("".into()),
        }
    }

    /// [`Self::find`] has checked the number of arguments.
    pub(super) fn call(self, arguments: &[Value<'_>], errors: &mut Errors) -> Value<'static> {
        let Some(first) = arguments.first() else { return self.zero() };
        let result = match self {
            Self::Abs => {
                let absolute = errors.int(first).checked_abs();
                return Value::Int(absolute.unwrap_or_else(|| errors.raise(ErrorKind::Math, i32::MAX)));
            }
            Self::Bool => {
                return Value::Bool(if let Value::Int(value) = first {
                    *value != 0
                } else {
                    errors.bool(first)
                });
            }
            Self::Int => return Value::Int(errors.int(first)),
            Self::Length => {
                return Value::Int(i32::try_from(text(first).chars().count()).unwrap_or(i32::MAX));
            }
            Self::Concat => join(arguments, ""),
            Self::ConcatWs => join(&arguments[1..], &text(first)),
            Self::Lower => Some(text(first).to_lowercase()),
            Self::Upper => Some(text(first).to_uppercase()),
            Self::Trim => Some(text(first).trim().to_owned()),
            Self::String => Some(text(first).into_owned()),
            Self::Left | Self::Right => {
                let whole = text(first);
                let Ok(count) = usize::try_from(errors.int(&arguments[1])) else {
                    return errors
                        .raise(ErrorKind::FunctionEvaluation, Value::Text(whole.into_owned().into()));
                };
                let skipped =
                    if matches!(self, Self::Right) { whole.chars().count().saturating_sub(count) } else { 0 };
                Some(whole.chars().skip(skipped).take(count).collect())
            }
            Self::Substring => {
                let (start, count) =
                    (errors.int(&arguments[1]), arguments.get(2).map_or(i32::MAX, |count| errors.int(count)));
                substring(&text(first), start, count)
            }
        };
        result.map_or_else(
            || errors.raise(ErrorKind::FunctionEvaluation, self.zero()),
            |text| Value::Text(text.into()),
        )
    }
}

fn join(parts: &[Value<'_>], separator: &str) -> Option<String> {
    let parts: Vec<_> = parts.iter().map(text).collect();
    let bytes: usize = parts.iter().map(|part| part.len() + separator.len()).sum();
    (bytes <= TEXT_BYTES_MAX).then(|| parts.join(separator))
}

/// `start` counts from 1, or from the end if it is negative.
fn substring(whole: &str, start: i32, count: i32) -> Option<String> {
    let (length, distance) = (whole.chars().count(), usize::try_from(start.unsigned_abs()).ok()?);
    let skipped = match start {
        _ if distance > length => return None,
        0 => length,
        1.. => distance - 1,
        _ => length - distance,
    };
    Some(whole.chars().skip(skipped).take(usize::try_from(count).ok()?).collect())
}
