-- Decode the options of a new job into a table. The first line is the priority and the others are `<name> <value>`, so
-- "5\ntags a b" gives `{ priority = 5, tags = 'a b' }`. It cannot fail.
--@use parse_priority
local function parse_options(text)
  local options = {}
  for name, value in string.gmatch(text, '\n([%l_]+) ([^\n]+)') do
    options[name] = value
  end
  options.priority = parse_priority(string.match(text, '^[^\n]*'))
  return options
end
