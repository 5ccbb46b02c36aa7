//! jq programs over structured events, run by jaq within a [`budget`].
//!
//! The budget ends the common runaway programs early, and at the same point on every server. It does not see the work of
//! built-in filters or of the compiler, so a server runs programs only in a process that it can lose.

mod budget;
mod instrument;

use std::sync::OnceLock;

use bytes::Bytes;
use jaq_core::load::parse::Def;
use jaq_core::load::{self, Arena, File, Loader};
use jaq_core::{Compiler, Ctx, Vars};
use jaq_json::Val;

use self::budget::{Budget, Metered};
use crate::codec::structured;
use crate::{Event, Invalid};

/// The limit on the text of a program.
pub(crate) const PROGRAM_BYTES_MAX: usize = 4096;
/// The parser and the compiler recurse for each level of a program, which only its length bounds.
const COMPILER_STACK_BYTES: usize = 256 << 20;
/// Filters that reach outside the event: the environment, the log and the process.
const WITHHELD: [&str; 7] = ["env", "halt", "halt_error", "debug", "debug_empty", "stderr", "stderr_empty"];

/// A program.
pub struct Transform {
    text: String,
    compiled: OnceLock<Result<Compiled, Invalid>>,
}

type Compiled = jaq_core::Filter<Metered>;

impl std::fmt::Debug for Transform {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Transform")
    }
}

impl Transform {
    /// A program that is compiled at its first use.
    pub(crate) fn deferred(program: &str) -> Result<Self, Invalid> {
        if program.len() > PROGRAM_BYTES_MAX {
            return Err(Invalid::new(format_args!("the program is longer than {PROGRAM_BYTES_MAX} bytes")));
        }
        if program.contains(instrument::RESERVED) {
            return Err(Invalid::new(format_args!(
                "names that contain {} are reserved",
                instrument::RESERVED
            )));
        }
        Ok(Self { text: program.to_owned(), compiled: OnceLock::new() })
    }

    /// Compiles a program on the caller's stack, which a deeply nested one overflows.
    pub fn compile_on_this_thread(program: &str) -> Result<Self, Invalid> {
        let transform = Self::deferred(program)?;
        Ok(Self { compiled: OnceLock::from(Ok(compile(program)?)), ..transform })
    }

    /// Compiles the program, unless that is done.
    pub(crate) fn check(&self) -> Result<(), Invalid> {
        self.compiled().map(drop)
    }

    fn compiled(&self) -> Result<&Compiled, Invalid> {
        let on_large_stack = || {
            std::thread::scope(|scope| {
                let compiler = std::thread::Builder::new()
                    .stack_size(COMPILER_STACK_BYTES)
                    .spawn_scoped(scope, || compile(&self.text));
                compiler
                    .map_err(Invalid::new)?
                    .join()
                    .map_err(|_| Invalid::new("the program can not be compiled"))?
            })
        };
        self.compiled.get_or_init(on_large_stack).as_ref().map_err(Invalid::clone)
    }

    /// The event that the program makes of another; `None` if it outputs nothing or `null`, which drops the event.
    pub fn apply(&self, event: &Event) -> Result<Option<Event>, Invalid> {
        let mut json = Vec::new();
        structured::encode_for_transform(event, &mut json);
        self.apply_to_json(&json)?.map(|output| decode_output(&output.into())).transpose()
    }

    /// Like [`Self::apply`], on a structured event. [`decode_output`] reads the result.
    pub fn apply_to_json(&self, json: &[u8]) -> Result<Option<String>, Invalid> {
        let (compiled, input) = (self.compiled()?, jaq_json::read::parse_single(json).map_err(Invalid::new)?);
        Budget::run(&compiled.lut, |budget| {
            let mut outputs = compiled.id.run((Ctx::<Metered>::new(budget, Vars::new([])), input));
            let first = outputs.next().transpose().map_err(|exception| match exception.get_err() {
                Ok(error) => Invalid::new(error.to_string().chars().take(200).collect::<String>()),
                Err(_) => Invalid::new("the program stopped"),
            })?;
            if outputs.next().is_some() {
                return Err(Invalid::new("the program has more than one output"));
            }
            Ok(first.filter(|output| !matches!(output, Val::Null)).map(|output| output.to_string()))
        })?
    }
}

/// The event in a program's output.
pub fn decode_output(json: &Bytes) -> Result<Event, Invalid> {
    structured::decode(json)
        .map_err(|error| Invalid::new(format_args!("the output is not an event: {error}")))
}

fn compile(program: &str) -> Result<Compiled, Invalid> {
    let position = |part: &str| {
        let offset = part.as_ptr().addr().checked_sub(program.as_ptr().addr());
        offset.and_then(|offset| program.get(..offset)).unwrap_or(program).chars().count() + 1
    };
    let at =
        |problem: String, part: &str| Invalid::new(format_args!("{problem} at character {}", position(part)));
    let arena = Arena::default();
    let Some(body) = load::parse(program, |parser| parser.term()) else {
        // Only the loader reports where the syntax is wrong.
        let errors = Loader::new([]).load(&arena, File { code: program, path: () }).err().unwrap_or_default();
        let located = errors.first().and_then(|(_, error)| match error {
            load::Error::Lex(errors) => {
                errors.first().map(|(wanted, part)| at(format!("expected {}", wanted.as_str()), part))
            }
            load::Error::Parse(errors) => {
                errors.first().map(|(wanted, part)| at(format!("expected {}", wanted.as_str()), part))
            }
            load::Error::Io(_) => None,
        });
        return Err(located.unwrap_or_else(|| Invalid::new("a program can not use modules")));
    };
    let natives = || {
        let natives = jaq_core::funs::<Metered>().chain(jaq_std::funs()).chain(jaq_json::funs());
        natives.filter(|(name, ..)| !WITHHELD.contains(name))
    };
    let names: Vec<&str> = natives().map(|(name, ..)| name).collect();
    let library = jaq_core::defs().chain(jaq_std::defs()).chain(jaq_json::defs());
    let mut defs: Vec<Def<&str>> = library.filter(|def| !WITHHELD.contains(&def.name)).collect();
    defs.push(instrument::main(body));
    let defs = instrument::prelude(defs, &names);
    let modules = Loader::new(defs).load(&arena, File { code: instrument::MAIN, path: () });
    let modules = modules.map_err(|_| Invalid::new("the program can not be loaded"))?;
    let compiled = Compiler::default().with_funs(natives().chain(budget::natives())).compile(modules);
    compiled.map_err(|errors| match errors.iter().flat_map(|(_, errors)| errors).next() {
        Some((name, undefined)) => at(format!("undefined {} {name}", undefined.as_str()), name),
        None => Invalid::new("the program can not be compiled"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_after(program: &str) -> Result<Option<String>, String> {
        let mut event = Event::new("1", "s", "t", r#"{"card":"4111","items":[1,2,3]}"#.into()).unwrap();
        event.add("datacontenttype", "application/json").unwrap();
        let output = Transform::deferred(program)
            .and_then(|transform| transform.check().and_then(|()| transform.apply(&event)));
        output
            .map(|event| event.map(|event| String::from_utf8_lossy(&event.data).into_owned()))
            .map_err(|error| error.detail)
    }

    #[test]
    fn a_program_changes_or_drops_the_event() {
        for (program, expected) in [
            ("del(.data.card)", r#"{"items":[1,2,3]}"#),
            (
                r#".data |= {card: (.card | gsub("\\d"; "*")), sum: (.items | add * 2)}"#,
                r#"{"card":"****","sum":12}"#,
            ),
            (r#".data.items[] += 1 | .data = (.data.items | map("\(.)") | join("-"))"#, r#""2-3-4""#),
            (
                "del(.data.items[] | select(. > 1)) | .data |= with_entries(select(.key | contains(\"it\")))",
                r#"{"items":[1]}"#,
            ),
            (".data = (.data | tojson | fromjson | [limit(2; .items[])])", "[1,2]"),
        ] {
            assert_eq!(data_after(program), Ok(Some(expected.to_owned())), "{program}");
        }
        assert_eq!(data_after(r#"select(.type == "other")"#), Ok(None));
    }

    #[test]
    fn errors_say_what_and_where() {
        let error = |program| data_after(program).unwrap_err();

        assert_eq!(error(".a | nope"), "undefined filter nope at character 6");
        assert_eq!(error(".a | | .b"), "expected term at character 6");
        assert!(error("env").starts_with("undefined") && error("halt").starts_with("undefined"));
        assert_eq!(
            error(".data"),
            "the output is not an event: /items: an extension is a string, a boolean or a 32-bit integer"
        );
        assert_eq!(error("., ."), "the program has more than one output");
    }

    #[test]
    fn time_memory_and_depth_are_bounded() {
        for program in [
            "def f: f; f",
            "def f: 1 + f; f",
            "try (last(range(1e18))) catch .",
            r#".data = "x" * 1000000000000"#,
            r#".id *= 1000000000000"#,
            r#"reduce range(64) as $i ("x"; . + .)"#,
            r#"reduce range(64) as $i ("x"; "\(.)\(.)")"#,
            "reduce range(64) as $i (0; [., .]) | tojson",
            "reduce range(64) as $i (2; . * .)",
            "reduce range(1000000) as $i (0; [.])",
            r#""[" * 1000000 | fromjson"#,
            r#""9" * 1000000 | tonumber"#,
            r#"[range(10000)] | join("x" * 1000000)"#,
            r#""a" * 1000000 | indices("a" * 500000)"#,
        ] {
            let error = data_after(program).unwrap_err();
            assert!(error.contains("exceeds its limit"), "{program}: {error}");
        }
        assert!(data_after(&("(".repeat(2000) + "." + &")".repeat(2000))).is_ok());
    }
}
