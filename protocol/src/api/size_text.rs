//! Sizes as text, in files and flags.
//!
//! The parser is our own, because the units must mean what they do in nats-server, where `1G` and `1GB` differ.

/// Reads a number of bytes such as `4096` or `1.5 GB`. `1G` is 1000^3, and `1GB` and `1GiB` are 1024^3.
///
/// `1.500MB` is refused, because in some countries it is a thousand times as much as in others.
#[must_use]
pub fn parse_size(text: &str) -> Option<i64> {
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let unit = unit.trim_start().to_ascii_uppercase();
    let scale = match unit.as_bytes() {
        b"" | b"B" => 1,
        [prefix, rest @ ..] => {
            let (power, _) = (1..).zip(b"KMGTP").find(|(_, name)| *name == prefix)?;
            match rest {
                b"" => 1000_u128.pow(power),
                b"B" | b"I" | b"IB" => 1024_u128.pow(power),
                _ => return None,
            }
        }
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.len() == 3 {
        return None;
    }
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    // Rounded up, because 0 is no limit.
    digits.checked_mul(scale)?.div_ceil(divisor).try_into().ok()
}
