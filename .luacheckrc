-- tools/lint_lua.py applies this to the assembled scripts.
std = 'lua51'
read_globals = { 'redis', 'KEYS', 'ARGV', 'cjson', 'cmsgpack', 'bit', 'struct' }
max_line_length = false -- StyLua wraps the code.
-- A fragment cannot know the names that are in scope where it is included, so it may shadow them.
ignore = { '43.' }
