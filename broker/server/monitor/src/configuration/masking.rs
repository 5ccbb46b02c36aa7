//! Hides what an error of the configuration quotes from a file, unless it is a name. The monitoring port needs no login,
//! and after a misplaced quote or `$`, the parser quotes a password.

const QUOTES: [char; 2] = ['"', '\''];
/// What precedes the name of something that the file defines, or a key that the parser suggests.
const BEFORE_NAMES: [&str; 5] = ["account ", "account name ", "user ", "site ", "did you mean "];
/// What follows the name of an account, or a key that is close to a known one.
const AFTER_NAMES: [&str; 2] = [" account ", "; did you mean "];

/// The first line of an error, without the quotations that could be part of a secret.
pub(super) fn without_values(error: &str) -> String {
    let line = error.lines().next().unwrap_or_default();
    if let Some((setting, _)) = line.split_once(": old=") {
        return format!("{setting}; that needs a restart");
    }
    let Some(start) = first_hidden_quote(line) else { return line.to_owned() };
    // A secret can contain quotes and line breaks, so it ends only at the last quote of the whole error.
    let end = error.rfind(QUOTES).filter(|end| *end > start);
    let rest = end.and_then(|end| line.get(end + 1..)).unwrap_or_default();
    format!("{}...{rest} (see the log)", &line[..start])
}

fn first_hidden_quote(line: &str) -> Option<usize> {
    let mut shown_until = 0;
    for (at, quote) in line.match_indices(QUOTES) {
        let before = &line[..at];
        if at < shown_until || (quote == "'" && before.ends_with(char::is_alphabetic)) {
            continue;
        }
        match line[at + 1..].split_once(quote) {
            Some((word, after)) if may_show(before, word, after) => shown_until = line.len() - after.len(),
            Some(_) | None => return Some(at),
        }
    }
    None
}

fn may_show(before: &str, word: &str, after: &str) -> bool {
    let consists_of = |allowed: fn(char) -> bool| word.chars().all(|c| c == '_' || allowed(c));
    if before.ends_with("reference for ") {
        // A password that begins with `$` is read as a variable, but does not look like APP_PASSWORD.
        return word.contains('_') && consists_of(|c| c.is_ascii_uppercase() || c.is_ascii_digit());
    }
    let is_name = BEFORE_NAMES.iter().any(|text| before.ends_with(text))
        || AFTER_NAMES.iter().any(|text| after.starts_with(text));
    let is_key = word.contains('_') && consists_of(|c| c.is_ascii_lowercase());
    let is_syntax = ["{", "}", "[", "]", ")", ",", ";"].contains(&word);
    is_key || is_syntax || (is_name && consists_of(|c| c.is_alphanumeric() || "-.@$".contains(c)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_could_be_a_secret_is_hidden_and_the_rest_is_kept() {
        for (error, shown) in [
            ("reference for 'ecret' can not be found", "reference for ... can not be found (see the log)"),
            ("reference for 'my_own' can not be found", "reference for ... can not be found (see the log)"),
            ("reference for 'a'b'c' can not be found", "reference for ... can not be found (see the log)"),
            ("a:1:2: unknown field \"secret\"", "a:1:2: unknown field ... (see the log)"),
            ("unknown field \"se\"cr\net\"", "unknown field ... (see the log)"),
            ("expected \",\" or \"]\", but got 's'", "expected \",\" or \"]\", but got ... (see the log)"),
            (
                "not supported for Websocket: old=a, new=b",
                "not supported for Websocket; that needs a restart",
            ),
            ("can't specify both\nsecond", "can't specify both"),
        ] {
            assert_eq!(without_values(error), shown);
        }
    }

    #[test]
    fn names_and_keys_are_shown() {
        for error in [
            "variable reference for 'APP_PASSWORD' on line 1 can not be found",
            "unknown field \"acounts\"; did you mean \"accounts\"?",
            "unknown field \"no_such_key\"",
            "the file ends inside a block: a \"}\" is missing",
            "Duplicate user \"app\" detected",
            "\"BILLING\" account not defined for stream import",
        ] {
            assert_eq!(without_values(error), error);
        }
    }
}
