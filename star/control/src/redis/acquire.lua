-- Takes a lease that is free, or already this holder's.
-- KEYS: the lease, the set of the names of leases, their durations. ARGV: holder, milliseconds, name.
-- Answers {holder, milliseconds it still runs}.
-- A Redis that evicts keys when its memory is full may drop a lease that runs.
local memory = redis.call('INFO', 'memory')
if not string.find(memory, 'maxmemory:0\r', 1, true) and not string.find(memory, 'maxmemory_policy:noeviction', 1, true) then
  return redis.error_reply('EVICTS this Redis evicts keys when its memory is full: set maxmemory-policy to noeviction')
end
local holder = redis.call('GET', KEYS[1])
if holder and holder ~= ARGV[1] then
  return {holder, redis.call('PTTL', KEYS[1])}
end
-- Never cut short: an older answer may have promised more.
local runs = math.max(tonumber(ARGV[2]), redis.call('PTTL', KEYS[1]))
redis.call('SET', KEYS[1], ARGV[1], 'PX', string.format('%d', runs))
redis.call('SADD', KEYS[2], ARGV[3])
redis.call('HSET', KEYS[3], ARGV[3], string.format('%d', runs))
return {ARGV[1], runs}
