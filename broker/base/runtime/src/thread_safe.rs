//! Saves the compiler from proving again and again that a large type is `Send` and `Sync`.

/// Implements `Send` and `Sync` for a struct, and fails to compile unless all its fields are listed and have both. For a field
/// that is not listed, the error says that the pattern requires `..`.
///
/// The compiler otherwise repeats the proof, through all that the struct refers to, in each function that spawns or boxes a future
/// which holds it. Use this only for the few structs that most tasks share (`broker/design/performance.md`).
#[macro_export]
macro_rules! thread_safe {
    ($name:ident: $($field:ident),+) => {
        #[allow(unsafe_code, reason = "the fields are checked below, as the compiler would check them")]
        const _: () = {
            // SAFETY: The pattern below has every field, and each is `Send` and `Sync`.
            unsafe impl ::core::marker::Send for $name {}
            // SAFETY: The same.
            unsafe impl ::core::marker::Sync for $name {}

            fn is_thread_safe<T: ::core::marker::Send + ::core::marker::Sync>(_: &T) {}
            let _: fn(&$name) = |$name { $($field),+ }| { $(is_thread_safe($field);)+ };
        };
    };
}
