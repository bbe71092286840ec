-- Validate a *rule*, the settings of a task's limit, which a script has received as an argument. Raises ERR if it is
-- invalid. The format is `<concurrency>|<rate><quotas>|<mode>`, and each part may be empty. `5||` allows five jobs at a
-- time.
--
--   rate     `<count> <period_ms> <burst>` of a token bucket
--   quotas   up to 8, where `,j500/60000` allows 500 jobs in any 60000 ms, and `,c9000/60000` a total cost of 9000
--   mode     set if jobs run in order: a dead job holds up the later jobs (`block`), or does not (`skip`)
--@use parse_counter
--@use parse_rate
local function check_rule(text)
  local concurrency, rate, quotas, mode = string.match(text, '^(%d*)|([%d ]*)([^|]*)|(%l*)$')
  local count = concurrency == '' and 1 or parse_counter(concurrency or '') or 0
  if count < 1 or count > 1000 or not (mode == '' or mode == 'block' or mode == 'skip') then
    error({ err = 'ERR a rule must be <concurrency up to 1000>|<rate>|<block, skip or nothing>' })
  end
  parse_rate('the rate of a rule', rate)
  if quotas ~= '' and string.gsub(quotas, ',[jc][1-9]%d*/[1-9]%d*', '', 8) ~= '' then
    error({ err = 'ERR a rule may have up to 8 quotas, such as ,j500/60000' })
  end
end
