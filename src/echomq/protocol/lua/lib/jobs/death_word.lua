-- death_word(reason): the word by which a last error says that the job did not fail: `cancelled: …`, `expired: …`.
--
-- It is all that stands before the first colon, so that of an ordinary error it is no word that anybody asks for.
local function death_word(reason)
  return string.match(reason or '', '^[^:]*')
end
