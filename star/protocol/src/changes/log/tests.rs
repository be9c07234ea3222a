use super::*;

fn by_count(count: usize) -> Retention {
    Retention { count, bytes: usize::MAX, readers_bytes: 0 }
}

fn push(log: &mut ChangeLog, seq: u64, key: &str, retention: Retention) {
    log.push(&Entry { seq: Seq(seq), key: key.as_bytes(), ..Entry::default() }, &retention);
}

fn seqs(bytes: &[u8]) -> Vec<u64> {
    Entry::decode_after(bytes, Seq(0)).map(|entry| entry.seq.0).collect()
}

#[test]
fn long_keys_are_bounded_by_their_memory() {
    let retention = Retention { count: 1 << 16, bytes: 1 << 20, readers_bytes: 0 };
    let mut log = ChangeLog::default();
    for (seqs, key_bytes) in [(1..70_000, 5), (70_000..80_000, 1_000), (80_000..150_000, 40)] {
        for seq in seqs.clone() {
            push(&mut log, seq, &"k".repeat(key_bytes), retention);
            assert!(log.full_bytes <= retention.bytes && log.open.memory() <= retention.bytes / 16);
        }
        assert_eq!(log.full_bytes, log.full.iter().map(Page::memory).sum::<usize>());
        let retained = log.keys_after(Seq(0)).count();
        assert_eq!(log.horizon().0 + retained as u64, seqs.end - 1);
        assert!(retained >= log.fitting(retention.bytes), "{retained} keys of {key_bytes} bytes");
    }
}

#[test]
fn the_oldest_changes_are_dropped_and_duplicates_ignored() {
    let mut log = ChangeLog::default();
    for seq in [1, 2, 3, 5, 4, 5, 8] {
        push(&mut log, seq, &format!("k{seq}"), by_count(3));
    }
    assert_eq!(log.keys_after(Seq(3)).map(|(seq, _)| seq.0).collect::<Vec<_>>(), vec![5, 8]);
    assert_eq!(log.keys_after(Seq(0)).count(), 3);
    assert_eq!((log.horizon(), log.forgotten()), (Seq(2), Seq(2)), "3, 5 and 8 are retained");
}

#[test]
fn every_change_after_the_horizon_is_retained() {
    let change = |number: u64| (Seq(3 * number), Key::new("ü".repeat(number as usize % 40) + &number.to_string()));
    for count in [1, 63, 64, 65, 200, 256] {
        let mut log = ChangeLog::default();
        for last in 1..600 {
            let (seq, key) = change(last);
            push(&mut log, seq.0, key.as_str(), by_count(count));
            let forgotten = log.horizon().0 / 3;
            let known = (last - forgotten) as usize;
            assert!(known >= count.min(last as usize) && known < count + 2 * count.div_ceil(PAGES), "{count} {last}");
            for after in [0, 3 * last / 2, 3 * last - 1, 3 * last] {
                let wanted = (forgotten.max(after / 3) + 1..=last).map(change);
                assert!(log.keys_after(Seq(after)).eq(wanted), "{count} {last} {after}");
            }
        }
    }
}

#[test]
fn memory_shrinks_after_long_keys_are_dropped() {
    let mut log = ChangeLog::default();
    (1..2000).for_each(|seq| push(&mut log, seq, &"long".repeat(200), by_count(1024)));
    (2000..5000).for_each(|seq| push(&mut log, seq, &format!("k{seq}"), by_count(1024)));
    assert!(log.full_bytes + log.open.memory() <= 1024 * (HEAD_BYTES + 16));
}

#[test]
fn a_busy_prefix_takes_no_change_from_a_quiet_one() {
    let retention = Retention { count: 10, bytes: 1 << 20, readers_bytes: 16 << 10 };
    let mut log = ChangeLog::default();
    for prefix in ["quiet/", "busy/"] {
        log.watch(Time::ZERO, prefix, true);
    }
    for seq in 1..=10_000 {
        push(&mut log, seq, if seq % 2000 == 1 { "quiet/k" } else { "busy/k" }, retention);
    }
    assert!(log.full_bytes <= retention.readers_bytes && log.forgotten() < Seq(9_900) && log.horizon() == Seq(9_990));
    let (after, quiet) = log.older_entries("quiet/");
    assert_eq!((after, seqs(quiet)), (Seq(0), vec![1, 2001, 4001, 6001, 8001]));
    let (after, busy) = log.older_entries("busy/");
    assert!(quiet.len() + busy.len() <= retention.readers_bytes / 4);
    assert_eq!(seqs(busy), (after.0 + 1..=log.forgotten().0).collect::<Vec<_>>());

    assert_eq!(log.on_tick(Time::ZERO, Epoch(1)).len(), 2);
    assert!(log.on_tick(Time::ZERO + WATCHED_FOR, Epoch(1)).is_empty() && !log.is_watched(Time::ZERO + WATCHED_FOR));
}

#[test]
fn a_copy_knows_what_its_source_has_omitted() {
    let mut source = ChangeLog::default();
    (1..=9).for_each(|seq| push(&mut source, seq, "k", by_count(5)));
    for (after, has_readers, forgotten, copied) in
        [(6, true, 0, 3), (2, true, 4, 5), (6, false, 9, 0), (9, false, 0, 0)]
    {
        let mut copy = ChangeLog::default();
        copy.extend(Time::ZERO, &source.excerpt(Seq(after), Seq(9), has_readers), &by_count(99));
        assert_eq!((copy.forgotten(), copy.entries_after(Seq(0)).count()), (Seq(forgotten), copied));
    }
}
