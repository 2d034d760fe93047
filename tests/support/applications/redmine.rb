# Runs Debian's Redmine for redmine.py: `ruby redmine.rb migrate API_KEY`, or `ruby redmine.rb serve PORT [HOST]`.

# Redmine's bundle has no web server, and Bundler removes other gems from the load path.
webrick = Gem::Specification.find_by_name('webrick').full_require_paths
Dir.chdir('/usr/share/redmine')
require './config/environment'
$LOAD_PATH.concat(webrick)

case ARGV[0]
when 'migrate'
  ActiveRecord::Migration.verbose = false
  ActiveRecord::Base.connection.migration_context.migrate
  ActiveRecord::Base.descendants.each(&:reset_column_information)
  Setting.rest_api_enabled = '1'
  admin = User.find_by!(login: 'admin')
  admin.update_columns(must_change_passwd: false)
  Token.create!(user: admin, action: 'api').update_columns(value: ARGV[1])
when 'serve'
  require 'rack/handler/webrick'
  Rack::Handler::WEBrick.run(Rails.application, Host: ARGV[2] || '127.0.0.1', Port: ARGV[1].to_i, AccessLog: [])
end
