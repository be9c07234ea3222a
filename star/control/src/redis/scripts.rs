//! The scripts, one file each: Redis runs a script as one step, with one time.

use std::sync::LazyLock;

use redis::Script;

pub(super) static GET: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("get.lua")));
pub(super) static COMPARE_AND_SET: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("compare_and_set.lua")));
pub(super) static ACQUIRE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("acquire.lua")));
pub(super) static RENEW: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("renew.lua")));
pub(super) static RELEASE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("release.lua")));
pub(super) static LEASES: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("leases.lua")));
