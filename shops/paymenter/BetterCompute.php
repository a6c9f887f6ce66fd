<?php

namespace Paymenter\Extensions\Servers\BetterCompute;

use App\Attributes\ExtensionMeta;
use App\Classes\Extension\Server;
use App\Events\CartItem\Updating;
use App\Exceptions\DisplayException;
use App\Models\Product;
use App\Models\Service;
use BetterCompute\Options;
use BetterCompute\Shop;
use Illuminate\Support\Facades\Event;
use RuntimeException;
use SensitiveParameter;

require_once __DIR__ . '/lib/Shop.php';
require_once __DIR__ . '/lib/Options.php';

/**
 * The server extension for Paymenter. See docs/customers/paymenter.md.
 *
 * `$settings` are the product's. `$properties` are the service's checkout fields and configurable options.
 * Paymenter's installer finds this class by a pattern that allows no `final`.
 */
#[ExtensionMeta(
    name: 'better-compute',
    description: 'Sells the VMs of a better-compute installation.',
    version: '@VERSION@',
    author: 'better-compute',
)]
class BetterCompute extends Server
{
    /** A service is one VM, so the cart refuses a combined quantity before anybody pays for it. */
    public function boot(): void
    {
        Event::listen(Updating::class, function (Updating $event) {
            if ($event->cartItem->quantity > 1 && $event->cartItem->product->server?->extension === 'BetterCompute') {
                throw new DisplayException('Please add each server to the cart separately.');
            }
        });
    }

    public function getConfig($values = []): array
    {
        $url = ['type' => 'text', 'validation' => 'url:http,https'];
        return [
            ['name' => 'url', 'label' => 'API URL', 'required' => true] + $url,
            ['name' => 'token', 'label' => 'Shop token', 'type' => 'password', 'required' => true, 'encrypted' => true],
            ['name' => 'portal_url', 'label' => 'Portal URL', 'description' => 'Empty: the API URL'] + $url,
        ];
    }

    public function testConfig(): bool|string
    {
        try {
            $this->shop()->customerPrefix();
            return true;
        } catch (RuntimeException $failure) {
            return $failure->getMessage();
        }
    }

    public function getProductConfig($values = []): array
    {
        $select = ['type' => 'select', 'required' => true];
        $count = ['type' => 'number', 'description' => 'How many the customer may keep'];
        $plans = $this->shop()->plans(overageNote: ' (Paymenter does not invoice its traffic overage)');
        return [
            ['name' => 'plan', 'label' => 'Plan', 'options' => $plans] + $select,
            ['name' => 'image', 'label' => 'Image', 'options' => $this->shop()->images()] + $select,
            ['name' => 'location', 'label' => 'Location', 'type' => 'select', 'options' => $this->shop()->locations()],
            ['name' => 'snapshots', 'label' => 'Snapshots'] + $count,
            ['name' => 'manual_backups', 'label' => 'Manual backups'] + $count,
            ['name' => 'keep_disk', 'label' => 'Keep the disk at an upgrade to this product', 'type' => 'checkbox'],
            [
                'name' => 'other_options',
                'label' => 'Other options',
                'type' => 'text',
                'description' => 'The environment variables of config options that you deliver yourself, with commas',
            ],
        ];
    }

    /**
     * Paymenter copies these fields into the page's URL, so none is a secret. Nor is the image here: a licence costs
     * money, and only a config option has a price.
     */
    public function getCheckoutConfig(Product $product, $values = [], $settings = []): array
    {
        return [[
            'name' => 'hostname',
            'label' => 'Hostname',
            'type' => 'text',
            'placeholder' => 'server.example.com',
            'default' => '', // otherwise it is null, which Paymenter can neither validate nor store
            'validation' => ['regex:' . Shop::HOSTNAME],
        ]];
    }

    /** Paymenter passes what this returns to its e-mail to the customer. */
    public function createServer(Service $service, $settings, $properties): array
    {
        $shop = $this->shop();
        $shop->addClient((string) $service->user_id);
        if ($service->quantity > 1) {
            throw new RuntimeException("a service is one VM, but its quantity is $service->quantity: set that to 1");
        }
        $options = self::optionsOf($service, $settings, $properties);
        $options->refuseUnknown();
        $generated = $properties['first_password'] ?? null;
        $instance = $shop->create(
            ...self::orderOf($service),
            plan: $options->text('plan'),
            image: $options->text('image'),
            // An order from the checkout of 0.4.0 brings a password and a key.
            password: $generated ?? $properties['password'] ?? '',
            sshKey: $properties['ssh_key'] ?? '',
            hostname: $properties['hostname'] ?? '',
            site: $options->text('location'),
            backups: $options->flag('backups'),
            extras: $options->extras(),
            savePassword: function (#[SensitiveParameter] string $password) use ($service, &$generated) {
                $service->properties()->updateOrCreate(['key' => 'first_password'], ['value' => $password]);
                $generated = $password;
            },
        );
        $shop->setTitle((string) $service->user_id, (string) $service->user->name);
        return [
            'name' => $instance['name'],
            'ip_addresses' => Shop::addressesOf($instance),
            'username' => $instance['login']['user'],
            'login' => $instance['login']['text'],
            'password' => $generated ?? '',
        ];
    }

    public function suspendServer(Service $service, $settings, $properties): array
    {
        $this->shop()->suspend(...self::orderOf($service));
        return [];
    }

    public function unsuspendServer(Service $service, $settings, $properties): array
    {
        $this->shop()->unsuspend(...self::orderOf($service));
        return [];
    }

    public function upgradeServer(Service $service, $settings, $properties): array
    {
        $options = self::optionsOf($service, $settings, $properties);
        $this->shop()->changePlan(
            ...self::orderOf($service),
            plan: $options->text('plan'),
            backups: $options->flag('backups'),
            extras: $options->extras(),
            image: $options->text('image'),
            mayRelease: $options->areAllKnown(),
        );
        $options->refuseUnknown(); // last, because the rest is paid for
        return [];
    }

    public function terminateServer(Service $service, $settings, $properties): array
    {
        $this->shop()->terminate(...self::orderOf($service));
        return [];
    }

    public function getActions(Service $service, $settings = [], $properties = []): array
    {
        $actions = [['type' => 'button', 'label' => 'Manage server', 'function' => 'signIn']];
        try {
            $shop = $this->shop();
            $instance = $shop->find(...self::orderOf($service));
            $usage = $shop->usageSoFar(...self::orderOf($service));
            $traffic = $instance ? $shop->traffic($instance) : '';
        } catch (RuntimeException) {
            return $actions; // otherwise Paymenter would drop the button too
        }
        $facts = [
            'IP addresses' => $instance ? Shop::addressesOf($instance) : '',
            'Login' => $instance['login']['text'] ?? '',
            'First password' => $properties['first_password'] ?? '',
            'Traffic' => $traffic,
            'Extras this month' => $usage['extras'] ? number_format($usage['extras'], 2) . " {$usage['currency']}" : '',
        ];
        foreach (array_filter($facts) as $label => $text) {
            $actions[] = ['type' => 'text', 'label' => $label, 'text' => $text];
        }
        return $actions;
    }

    /** Paymenter redirects the browser to what this returns. */
    public function signIn(Service $service): string
    {
        [$client, $order] = self::orderOf($service);
        $person = (string) $service->user->name;
        $shop = $this->shop();
        $shop->setTitle($client, $person);
        return $shop->signInLink($client, $person, (string) $this->config('portal_url'), $order, selfService: true);
    }

    private function shop(): Shop
    {
        return new Shop((string) $this->config('url'), (string) $this->config('token'));
    }

    /** Payment gateways keep their notes among the properties too. So only one with a price can be unknown. */
    private static function optionsOf(Service $service, array $settings, array $properties): Options
    {
        $chosen = array_intersect_key($properties, array_flip(Options::OF_A_VM));
        foreach ($service->configs as $config) {
            $name = $config->configOption->env_variable ?: $config->configOption->name;
            $chosen[$name] = $config->configValue->env_variable ?? $config->configValue->name;
        }
        return new Options($settings, $chosen);
    }

    /** @return array{string, string} the client and the order */
    private static function orderOf(Service $service): array
    {
        return [(string) $service->user_id, "vps-{$service->id}"];
    }
}
