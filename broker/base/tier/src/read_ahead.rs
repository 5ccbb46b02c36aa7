//! Decides which frames to fetch before a reader asks for them.
//!
//! There is no state per reader. A read counts as sequential if the frame before it was read too, and the window doubles with
//! each frame of such a run. Scattered gets therefore fetch nothing extra.

use std::sync::atomic::Ordering;

use crate::Object;
use crate::cache::Cache;

/// Enough parallel requests to hide the latency of S3.
const WINDOW_FRAMES_MAX: usize = 16;
/// One reader's window takes at most this fraction of the cache.
const CACHE_SHARE: u64 = 8;

/// The frames to fetch after the first read of `frame`. `following` are the next objects of the same stream.
pub(crate) fn window(
    cache: &Cache,
    previous: Option<&Object>,
    object: &Object,
    frame: usize,
    following: impl Iterator<Item = Object>,
) -> Vec<(Object, usize)> {
    let before = match frame.checked_sub(1) {
        Some(before) => cache.peek(object, before),
        None => previous.and_then(|previous| cache.peek(previous, previous.frame_count().checked_sub(1)?)),
    };
    let Some(before) = before.filter(|slot| slot.is_used.load(Ordering::Relaxed)) else { return Vec::new() };
    let run = (before.run.load(Ordering::Relaxed) + 1).min(WINDOW_FRAMES_MAX.ilog2());
    if let Some(slot) = cache.peek(object, frame) {
        slot.run.store(run, Ordering::Relaxed);
    }
    let frames_from =
        |object: Object, first| (first..object.frame_count()).map(move |frame| (object.clone(), frame));
    // The layout has only stored sizes, so the frame before stands for those ahead.
    let decompressed_bytes = before.decompressed_bytes();
    let mut bytes = 0;
    frames_from(object.clone(), frame + 1)
        .chain(following.flat_map(|object| frames_from(object, 0)))
        .take(1 << run)
        .take_while(|(object, frame)| {
            let range = object.range(*frame);
            bytes += range.end - range.start + decompressed_bytes;
            bytes <= cache.bytes_max / CACHE_SHARE
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Frame, ObjectLayout};

    fn object(name: &str) -> Object {
        let frames = (1..=4).map(|n| Frame { last_id: n, end: n * 100 }).collect();
        Object::new(name, ObjectLayout { key: [0; 32], frames })
    }

    /// Reads a frame of `objects[at]`, and returns the window as text.
    fn read(cache: &Cache, objects: &[Object], at: usize, frame: usize) -> String {
        cache.slot(&objects[at], frame).0.is_used.store(true, Ordering::Relaxed);
        let window =
            window(cache, objects[..at].last(), &objects[at], frame, objects[at + 1..].iter().cloned());
        window.iter().map(|(object, frame)| format!("{}{frame}", object.name())).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_window_grows_for_a_sequential_reader_and_crosses_objects() {
        let (cache, objects) = (Cache::new(1 << 20), ["a", "b", "c"].map(object));

        assert_eq!(read(&cache, &objects, 0, 2), "");
        assert_eq!(read(&cache, &objects, 0, 3), "b0 b1");
        assert_eq!(read(&cache, &objects, 1, 0), "b1 b2 b3 c0");
        assert_eq!(read(&cache, &objects, 2, 1), "");
    }

    #[test]
    fn the_window_is_limited_to_a_share_of_the_cache() {
        let (cache, objects) = (Cache::new(100 * CACHE_SHARE), [object("a")]);

        let _held = cache.slot(&objects[0], 0);
        read(&cache, &objects, 0, 0);

        assert_eq!(read(&cache, &objects, 0, 1), "a2");
    }
}
