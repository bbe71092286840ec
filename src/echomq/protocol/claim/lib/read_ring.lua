-- Return the entries of the ring from index `first` to `last`, counted from 1.
--
-- `ring` has the list's `key`, its stored `length`, and the `reopened` lanes from plan_reopen. The claim is going to
-- append those, so they count as the ring's last entries.
local function read_ring(ring, first, last)
  local names = redis.call('LRANGE', ring.key, first - 1, last - 1)
  for index = first + #names, last do
    names[#names + 1] = ring.reopened[index - ring.length]
  end
  return names
end
