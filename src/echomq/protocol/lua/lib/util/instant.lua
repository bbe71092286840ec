-- instant(number): an instant as it travels and is stored: decimal text.
local function instant(number)
  return string.format('%.0f', number)
end
