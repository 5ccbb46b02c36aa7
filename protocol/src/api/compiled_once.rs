//! Lets other crates use this crate's copy of the serde code of a large document.
//!
//! Derived code is generic over the format, so each crate that reads or writes a document compiles it again. An optimized
//! build reuses an instance from a dependency only if the function is `#[inline(never)]`, and a derive cannot say that.

/// Implements `Serialize` and `Deserialize` for a type that derives both with `#[serde(remote = "Self")]`. With that
/// attribute, the derives make inherent functions instead of implementing the traits.
macro_rules! compiled_once {
    ($document:ty) => {
        impl Serialize for $document {
            #[inline(never)]
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                Self::serialize(self, serializer)
            }
        }

        impl<'de> Deserialize<'de> for $document {
            #[inline(never)]
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::deserialize(deserializer)
            }
        }
    };
}

pub(super) use compiled_once;
