"""Plants changes in an internal crate that another re-exports, and compares what the real rustdoc writes."""

import hashlib
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from compare import problems

HERE = Path(__file__).resolve().parent

OUTER = """
pub use inner::api::*;
pub use inner::whole as renamed;
pub fn shadowed() {}
"""
INNER = """
//! This crate is internal.
pub mod api {{ {api} }}
pub mod whole {{ {whole} }}
{root}
"""

# By the place in INNER: code, and its findings. `{{old|new}}` is a change.
Cases = dict[str, list[tuple[str, ...]]]
CHANGE = re.compile(r"\{\{(.*?)\|(.*?)\}\}")

FAULTS: Cases = {
    "api": [
        ("{{pub|}} fn gone() {}", "removed outer::gone()"),
        ("{{|#[doc(hidden)]}} pub fn hide() {}", "removed outer::hide()"),
        ("pub fn scan(_: {{u8|(u8, u8)}}) {}", "changed outer::scan(): fn(u8) => fn((u8, u8))"),
        ("pub {{|async}} fn wait() {}", "changed outer::wait(): fn() => async fn()"),
        ("pub {{const|}} fn fixed() {}", "restricted outer::fixed(): no longer const"),
        ("pub fn bound<T{{|: Send}}>() {}", "changed outer::bound(): fn<T0>() => fn<T0, T0: Send>()"),
        ("pub fn keep(_: &{{|'static}} u8) {}", "changed outer::keep(): fn(&u8) => fn(&'static u8)"),
        ("pub struct A; pub struct B; pub struct C { pub at: {{A|B}} }", "changed outer::C.at: A => B"),
        ("impl A { {{pub|}} fn get(&self) {} }", "removed outer::A::get()"),
        (
            "const N: usize = {{1|2}}; impl A { pub const ALL: [u8; N] = [0; N]; }",
            "changed outer::A::ALL: const [u8; 1] => const [u8; 2]",
        ),
        ("pub struct D { {{|pub a: u8}} }", "grown outer::D.a"),
        ("pub struct E { {{|a: u8}} }", "restricted outer::E: no longer open"),
        ("pub struct F { {{|#[doc(hidden)] pub a: u8}} }", "grown outer::F.a"),
        ("pub enum G { A(u8, {{|u8}}), {{|B}} }", "grown outer::G::A.1", "grown outer::G::B"),
        ("{{|#[non_exhaustive]}} pub enum H {}", "restricted outer::H: no longer open"),
        ("pub enum I { A = {{1|2}} }", "changed outer::I::A: variant = 1 => variant = 2"),
        ("pub trait J { {{|fn a(&self);}} }", "grown outer::J::a()"),
        ("pub trait K { {{|#[doc(hidden)] fn a(&self);}} }", "grown outer::K::a()"),
        ("pub trait L { fn a(&self) {{{ } |;}} }", "restricted outer::L::a(): no longer has a default"),
        ("pub trait M {{|: Send}} {}", "changed outer::M: trait => trait: Send"),
        ("pub trait O { {{|#[doc(hidden)] fn a() {} }} }", "restricted outer::O: no longer dyn-compatible"),
        ("{{#[derive(Clone)]|}} pub struct P;", "removed impl Clone for P"),
        ("pub struct Q({{u8|std::cell::Cell<u8>}});", "removed impl Sync for Q"),
        (
            "impl Iterator for A { type Item = {{u8|i8}}; fn next(&mut self) -> Option<Self::Item> { None } }",
            "removed impl Iterator for A with Item = u8",
        ),
        ("{{|pub}} fn fresh() {}", "added outer::fresh()"),
        ("impl A { {{|pub}} fn fresh() {} }", "added outer::A::fresh()"),
        ("{{|pub}} enum R {}", "added outer::R", "open outer::R"),
        ("#[non_exhaustive] {{|pub}} enum S {}", "added outer::S"),
        ("#[non_exhaustive] pub enum T { {{|A}} }", "added outer::T::A"),
        (
            "pub fn fail(_: std::{{io|fmt}}::Error) {}",
            "changed outer::fail(): fn(`item std::io::Error`) => fn(`item std::fmt::Error`)",
        ),
        ("pub fn aliased(_: crate::Id) {}", "changed outer::aliased(): fn(u8) => fn(i8)"),
        ("pub fn reach(_: crate::Reached) {}", "removed inner::Reached::get()"),
    ],
    "whole": [
        (
            "mod private { pub fn f(_: {{u8|i8}}) {} } pub use private::f;",
            "changed outer::renamed::f(): fn(u8) => fn(i8)",
        ),
        (
            "pub {{use crate::api::|struct }}B;",
            "changed outer::renamed::B: no longer the same type as at its other paths",
        ),
    ],
    "root": [("pub type Id = {{u8|i8}}; pub struct Reached; impl Reached { {{pub|}} fn get() {} }",)],
}

HARMLESS: Cases = {
    "api": [
        ("{{#[derive(Clone)] pub struct A;|pub use crate::Moved as A;}} pub fn take(_: A) {}",),
        ("impl A { pub {{|const}} fn new({{a|b}}: u8) -> {{A|Self}} { Self } }",),
        ("pub fn bound{{<'a, T: Send + Sync>(_: &'a T)|<'b, U>(_: &'b U) where U: Sync + Send}} {}",),
        ("pub fn aliased(_: {{Result<u8, ()>|crate::Outcome<u8>}}) {}",),
        ("pub fn reach(_: crate::{{Reached|Renamed}}) {}",),
        ("pub fn shadowed({{|_: u8}}) {}",),
        ("{{|#[derive(Debug)]}} pub struct B { a: u8, {{|b: u8, #[doc(hidden)] pub c: u8}} }",),
        ("pub trait C { fn a(&self) {{;|{} #[doc(hidden)] fn b(&self) {} }} }",),
        ("{{|#[doc(hidden)] pub mod hidden { pub struct D; } #[doc(hidden)] pub use hidden::D;}}",),
        ("pub enum E { #[doc(hidden)] A({{u8|i8}}) } pub use std::time::Duration;",),
        ("#[doc(hidden)] pub struct F({{|pub u8}}); pub fn opaque(_: F) {}",),
        ("#[doc(hidden)] pub fn internal({{|_: u8}}) {}",),
    ],
    "whole": [("{{pub fn f() {} |mod private { pub fn f() {} } pub use private::*;}}",)],
    "root": [
        ("{{|#[derive(Clone)] pub struct Moved; pub type Outcome<T, E = ()> = Result<T, E>;}}",),
        ("pub struct {{Reached|Renamed}}; pub fn unexported({{|_: u8}}) {}",),
    ],
}


def document(directory: Path, inner: str) -> None:
    directory.mkdir()
    (directory / "inner.rs").write_text(inner)
    (directory / "outer.rs").write_text(OUTER)
    rustdoc = str(HERE / "rustdoc")
    for command in (
        ["rustc", "inner.rs", "--emit=metadata", "--cap-lints=allow"],
        [rustdoc, "inner.rs"],
        [rustdoc, "outer.rs", "--extern=inner=libinner.rmeta"],
    ):
        subprocess.run([*command, "--edition=2024", "--crate-type=lib"], cwd=directory, check=True)


class Compare(unittest.TestCase):
    maxDiff = None

    def check(self, cases: Cases, status: int) -> None:
        source = INNER.format(**{place: "\n".join(row[0] for row in rows) for place, rows in cases.items()})
        expected = [finding for rows in cases.values() for row in rows for finding in row[1:]]
        with tempfile.TemporaryDirectory() as directory:
            document(Path(directory, "old"), CHANGE.sub(r"\1", source))
            document(Path(directory, "new"), CHANGE.sub(r"\2", source))
            command = [sys.executable, "-B", str(HERE / "released.py"), "old/doc"]
            Path(directory, "old.txt").write_bytes(subprocess.check_output(command, cwd=directory))

            command = [sys.executable, "-B", str(HERE / "compare.py"), "old.txt", "new/doc", "/dev/null"]
            result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)

        self.assertEqual(result.stdout.splitlines()[1:], sorted(expected), result.stderr)
        self.assertEqual(result.returncode, status, result.stderr)

    def test_each_planted_fault_is_found(self) -> None:
        self.check(FAULTS, status=1)

    def test_changes_that_no_program_notices_pass(self) -> None:
        self.check(HARMLESS, status=0)

    def test_an_accepted_line_must_occur_and_cannot_excuse_a_break(self) -> None:
        found = problems({"added a", "grown b"}, "# A reason.\nadded a\ngrown b\nadded c\n")

        self.assertEqual(found, ["grown b", "accepted, but not found: added c"])

    def test_the_example_is_unchanged(self) -> None:
        digest = hashlib.sha256((HERE.parent / "embedding/example.rs").read_bytes()).hexdigest()

        self.assertEqual(digest[:16], "8615dda676251451", "repair the interface instead of the example")


if __name__ == "__main__":
    unittest.main()
