//! Rewrites a program and jaq's library, so that each operation that can build a larger value reports to the
//! [`super::budget`]. The wrappers pass paths through, and calls of definitions stay tail calls.

use jaq_core::load::lex::StrPart;
use jaq_core::load::parse::{BinaryOp, Def, Pattern, Term};
use jaq_core::ops::Math;
use jaq_core::path::Part;

/// The start of the names that instrumentation uses.
pub(super) const RESERVED: &str = "__levee";
/// The definition that holds the user's program.
pub(super) const MAIN: &str = "__levee_main";

const WRAPPERS: &str = "
    def __levee_built(f): f | if __levee_fits then . else . end;
    def __levee_times($l; $r): if __levee_may_multiply($l; $r) then __levee_built($l * $r) else . end;
    def __levee_add_to(p; f): f as $r | p |= __levee_built(. + $r);
    def __levee_scale(p; f): f as $r | p |= __levee_times(.; $r);
    def __levee_needle(f): f as $needle | if __levee_may_search($needle) then $needle else . end;
    def __levee_parsed(f): if __levee_may_parse then f else . end;
";
/// Native filters that search their input for their first argument.
const SEARCHES: [&str; 5] = ["contains", "indices", "matches", "split_matches", "split_"];

pub(super) fn main(body: Term<&str>) -> Def<&str> {
    Def { name: MAIN, args: Vec::new(), body: Term::Call("__levee_built", vec![body]) }
}

/// The wrappers, followed by the instrumented definitions.
pub(super) fn prelude<'a>(mut defs: Vec<Def<&'a str>>, natives: &[&str]) -> Vec<Def<&'a str>> {
    for def in &mut defs {
        instrument(&mut def.body, natives);
    }
    let mut prelude =
        jaq_core::load::parse(WRAPPERS, |parser| parser.defs()).expect("the wrappers are valid");
    prelude.append(&mut defs);
    prelude
}

fn instrument(term: &mut Term<&str>, natives: &[&str]) {
    for child in children(term) {
        instrument(child, natives);
    }
    let call = Term::Call;
    let built = |term| call("__levee_built", vec![term]);
    *term = match std::mem::take(term) {
        Term::BinOp(left, BinaryOp::Math(Math::Mul), right) => call("__levee_times", vec![*left, *right]),
        Term::BinOp(path, BinaryOp::UpdateMath(Math::Mul), value) => {
            built(call("__levee_scale", vec![*path, *value]))
        }
        Term::BinOp(path, BinaryOp::UpdateMath(Math::Add), value) => {
            built(call("__levee_add_to", vec![*path, *value]))
        }
        Term::Call(name, mut arguments) if natives.contains(&name) => {
            if let Some(needle) = arguments.first_mut().filter(|_| SEARCHES.contains(&name)) {
                *needle = call("__levee_needle", vec![std::mem::take(needle)]);
            }
            let native = call(name, arguments);
            built(if name == "fromjson" { call("__levee_parsed", vec![native]) } else { native })
        }
        // Each part of an interpolation is a copy, which is made before the whole can be measured.
        Term::Str(format, parts) if parts.iter().any(|part| matches!(part, StrPart::Term(_))) => {
            let measured =
                |part| if let StrPart::Term(term) = part { StrPart::Term(built(term)) } else { part };
            built(Term::Str(format, parts.into_iter().map(measured).collect()))
        }
        // An array is measured while it grows.
        Term::Arr(Some(elements)) => built(Term::Arr(Some(built(*elements).into()))),
        term @ (Term::Obj(_)
        | Term::BinOp(
            _,
            BinaryOp::Math(_)
            | BinaryOp::Assign
            | BinaryOp::Update
            | BinaryOp::UpdateMath(_)
            | BinaryOp::UpdateAlt,
            _,
        )) => built(term),
        term => term,
    };
}

fn children<'a, 's>(term: &'a mut Term<&'s str>) -> Vec<&'a mut Term<&'s str>> {
    match term {
        Term::Id | Term::Recurse | Term::Num(_) | Term::Break(_) | Term::Var(_) => Vec::new(),
        Term::Str(_, parts) => parts
            .iter_mut()
            .filter_map(|part| if let StrPart::Term(term) = part { Some(term) } else { None })
            .collect(),
        Term::Arr(elements) => elements.as_deref_mut().into_iter().collect(),
        Term::Obj(members) => {
            members.iter_mut().flat_map(|(name, value)| [Some(name), value.as_mut()]).flatten().collect()
        }
        Term::Neg(inner) | Term::Label(_, inner) => vec![inner],
        Term::BinOp(left, BinaryOp::Pipe(Some(pattern)), right) => {
            keys(pattern).into_iter().chain([&mut **left, right]).collect()
        }
        Term::BinOp(left, _, right) => vec![left, right],
        Term::Fold(_, inputs, pattern, arguments) => {
            keys(pattern).into_iter().chain([&mut **inputs]).chain(arguments).collect()
        }
        Term::TryCatch(body, handler) => {
            [Some(&mut **body), handler.as_deref_mut()].into_iter().flatten().collect()
        }
        Term::IfThenElse(branches, otherwise) => branches
            .iter_mut()
            .flat_map(|(condition, then)| [condition, then])
            .chain(otherwise.as_deref_mut())
            .collect(),
        Term::Def(defs, rest) => defs.iter_mut().map(|def| &mut def.body).chain([&mut **rest]).collect(),
        Term::Call(_, arguments) => arguments.iter_mut().collect(),
        Term::Path(head, path) => {
            let indices = path.0.iter_mut().flat_map(|(part, _)| match part {
                Part::Index(index) => [Some(index), None],
                Part::Range(from, to) => [from.as_mut(), to.as_mut()],
            });
            indices.flatten().chain([&mut **head]).collect()
        }
    }
}

/// The computed keys of a destructuring pattern.
fn keys<'a, 's>(pattern: &'a mut Pattern<&'s str>) -> Vec<&'a mut Term<&'s str>> {
    match pattern {
        Pattern::Var(_) => Vec::new(),
        Pattern::Arr(elements) => elements.iter_mut().flat_map(keys).collect(),
        Pattern::Obj(members) => {
            members.iter_mut().flat_map(|(key, inner)| keys(inner).into_iter().chain([key])).collect()
        }
    }
}
