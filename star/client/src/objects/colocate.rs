//! Finds a folder name that puts several keys into given stars, so that they can share the chunks of existing objects.

use star_core::{KeyRef, hex::hex, ids::StarId};

use super::hold::random_id;

/// The expected number of names that a search may try. That takes about half a second.
const TRIES_MAX: u64 = 1 << 24;
const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// Returns a random name, and for how many of the first `files` it gives the star of the existing key.
pub(crate) fn find_name(prefix: &str, files: &[(String, String)], stars: u16) -> (String, usize) {
    let is_affordable = |count: &usize| u64::from(stars).checked_pow(*count as u32).is_some_and(|all| all <= TRIES_MAX);
    let count = (1..=files.len()).take_while(is_affordable).count();
    let wanted: Vec<(StarId, &str)> =
        files[..count].iter().map(|(key, path)| (KeyRef::new(key).star(stars), path.as_str())).collect();
    let mut key = format!("{prefix}r{}/", hex(&u128::from(random_id()).to_le_bytes()));
    let folder_bytes = key.len();
    let counter_at = folder_bytes - 1 - 8;
    // The first 24 digits stay random. The last eight count the tries.
    for number in 0..=u32::MAX {
        key.truncate(counter_at);
        (0..8).for_each(|place| key.push(char::from(DIGITS[(number >> (4 * place) & 15) as usize])));
        key.push('/');
        let fits = wanted.iter().all(|(star, path)| {
            key.truncate(folder_bytes);
            key.push_str(path);
            KeyRef::new(&key).star(stars) == *star
        });
        if fits {
            return (key[prefix.len()..folder_bytes - 1].to_owned(), count);
        }
        // Two files with one path may ask for different stars.
        if u64::from(number) > 32 * TRIES_MAX {
            break;
        }
    }
    (key[prefix.len()..folder_bytes - 1].to_owned(), 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_files_as_the_search_allows_get_the_stars_of_their_sources() {
        for (stars, given, expected) in [(1, 100, 100), (8, 4, 4), (8, 0, 0), (5000, 3, 1)] {
            let files: Vec<_> = (0..given).map(|number| (format!("old/{number}"), format!("é{number}"))).collect();
            let (name, count) = find_name("m/", &files, stars);
            assert_eq!((name.len(), count), (33, expected), "{stars} stars");
            for (source, path) in &files[..count] {
                assert_eq!(KeyRef::new(&format!("m/{name}/{path}")).star(stars), KeyRef::new(source).star(stars));
            }
            assert_ne!(find_name("m/", &files, stars).0, name);
        }
    }
}
