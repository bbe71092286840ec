-- Decode an `options` value into a table with `priority` and the named options. It cannot fail.
--@use parse_priority
local function parse_options(text)
  local options = {}
  for name, value in string.gmatch(text, '\n([%l_]+) ([^\n]+)') do
    options[name] = value
  end
  options.priority = parse_priority(string.match(text, '^[^\n]*'))
  return options
end
